"""The process that runs handlers with isolation="process", one task at a time; `process_pool` is the agent's side.

It has a socket of its own to the agent, so that stdin, stdout and stderr are the handler's: stdin is empty, and all
output and logs, of this process and of child programs, go to the agent's stderr. The retry policy is asked here, where
the handler's error is, and the answer is sent as JSON. When the agent ends, however it does, the socket closes, and
this process ends with all processes that it started.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import contextvars
import faulthandler
import inspect
import json
import logging
import os
import resource
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from importlib import import_module
from operator import attrgetter
from types import FrameType
from typing import Any, BinaryIO

from streammesh.declarations.declaration_checks import forgotten
from streammesh.errors import ConfigError, PayloadError
from streammesh.handlers.around import Work
from streammesh.handlers.context import TaskContext
from streammesh.handlers.handler import SHADOWED, Handler, declaring, is_shadowed, place
from streammesh.handlers.retry_delay import next_delay
from streammesh.handlers.thread_hooks import call_with_hooks
from streammesh.handlers.yielded_parts import collect, collect_async, for_the_agent
from streammesh.isolation.carried_errors import parts_of
from streammesh.isolation.leaked_state import (
    STANDING,
    Surroundings,
    busy_threads,
    many_files_open,
    standing,
    stop_timers,
)
from streammesh.isolation.main_module_loader import load_script
from streammesh.isolation.process_tree import end_marked, end_with_programs
from streammesh.isolation.worker_context import Outlet, rebuilt
from streammesh.isolation.worker_event_loop import (
    allow_own_loop,
    close_dropped_generators,
    has_timers,
    is_loop_lost,
    run_on_loop,
)
from streammesh.isolation.worker_log import log_as, take_levels
from streammesh.isolation.worker_output import flush_output, own_pipe, write_lines
from streammesh.runtime.forced_exit import end_now, end_with, flush_files
from streammesh.runtime.guarded_call import exit_if_forked, isolate_decimal_context, single_error
from streammesh.runtime.recycling import Recycling
from streammesh.runtime.task_control_exceptions import Defer, Refuse, Reject, Retry, Throttled
from streammesh.runtime.trace_context import continue_trace
from streammesh.runtime.user_forks import close_in_forks, reset_in_forks
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text, reason_text, traceback_text
from streammesh.wire.printable import logger
from streammesh.wire.text_checks import truncated, utf8_safe

__all__ = [
    "FRAME",
    "MARK",
    "SIZES",
    "UNHEARD",
    "error_head",
    "find",
    "main",
    "packed",
    "perform",
    "settle_in",
    "stay_at_signals",
    "wanted",
]


#: The variable that marks a worker's child programs, so that those that left its process group are found.
MARK = "STREAMMESH_WORKER"
#: Before each frame: FRAME, the bytes of its head (JSON) and of its body.
SIZES = struct.Struct(">8sII")
#: A word that a handler does not write by mistake.
FRAME = b"\0\rframe\n"

#: The exit code of a worker whose handler has closed its socket.
UNHEARD = 97

#: The end of the error of an import that fails in a worker, though it has passed in the agent.
ALONE = "; it imports that module alone, which has to set up what it needs, as by django.setup()"

_log = logger("streammesh.worker")

Head = Mapping[str, Any]


# -- the wire


def send(line: socket.socket, head: Head, body: bytes = b"") -> None:
    """Write one frame."""
    line.sendall(packed(head, body))


def packed(head: Head, body: bytes) -> bytes:
    """A frame as bytes. Paths and arguments may be no UTF-8, and JSON in ASCII carries them all the same."""
    text = json.dumps(head).encode()
    return SIZES.pack(FRAME, len(text), len(body)) + text + body


def receive(stream: BinaryIO) -> tuple[dict[str, Any], bytes] | None:
    """Read one frame; None at the end."""
    sizes = stream.read(SIZES.size)
    if len(sizes) < SIZES.size:
        return None
    _, head, body = SIZES.unpack(sizes)
    return json.loads(stream.read(head)), stream.read(body)


# -- finding a handler


def wanted(handler: Handler) -> dict[str, Any]:
    """The words by which another process finds a handler."""
    where, shadowed = place(handler.function), is_shadowed(handler.function)
    said = {"capability": handler.capability, "where": where, "shadowed": shadowed, "memory": handler.memory}
    return said | {"of": handler.agent, "hooks": [place(hook) for hook in handler.thread_hooks]}


def find(order: Head, declared: list[Handler], main: Head | None) -> tuple[Handler, bool]:
    """The handler that is `wanted` by ``order``, and whether it was declared here, so that its policy is known.

    ``declared`` collects the handlers of all modules that are loaded. ``main`` says how to load the agent's script,
    where that is the module. Raises ConfigError.
    """
    capability, where = order["capability"], order["where"]
    module, _, name = where.partition(":")
    token = declaring.set(declared)
    try:
        found = _import(module, main)
        hooks = tuple(_import_function(hook, main) for hook in order.get("hooks", ()))
        # Those of its own agent first. Its name may be another one here, as where it has the id of its process.
        own = [one for one in declared if one.agent == order.get("of")]
        for handler in reversed([*declared, *own]):
            if handler.capability == capability and _as_main(place(handler.function)) == _as_main(where):
                return replace(handler, thread_hooks=hooks), True
        # An agent from before an upgrade of the package does not say it.
        if order.get("shadowed"):
            raise ConfigError(SHADOWED)
        for part in name.split("."):
            found = getattr(found, part)
        handler = Handler.make(capability, found, isolation="process", memory=order["memory"])
        return replace(handler, thread_hooks=hooks), False
    except BaseException as error:
        alone = "" if module in ("__main__", "__mp_main__") else ALONE
        raise ConfigError(f"its process cannot load {where}: {error_text(error)}{alone}") from error
    finally:
        declaring.reset(token)


def _import(module: str, main: Head | None) -> Any:
    return load_script(main or {}) if module in ("__main__", "__mp_main__") else import_module(module)


def _import_function(location: str, main: Head | None) -> Any:
    module, _, name = location.partition(":")
    return attrgetter(name)(_import(module, main))


def _as_main(where: str) -> str:
    return where.replace("__mp_main__:", "__main__:")


# -- running it


def perform(
    handler: Handler,
    payload: str | bytes,
    failures: int,
    elapsed: float,
    context: TaskContext | None = None,
    scope: Head | None = None,
) -> tuple[dict[str, Any], bytes]:
    """Bind the payload, run the handler's function, and return its outcome: a head, and the result as JSON. Of a
    generator that is the list of its parts.

    ``elapsed`` is seconds since its first attempt began. ``scope`` may hold the ``trace`` to continue and the fields
    of the ``work`` for thread hooks. Context variables that the handler sets are lost afterwards. Raises nothing.
    """
    here = os.getpid()
    answer = contextvars.copy_context().run(_perform, handler, payload, failures, elapsed, context, scope or {})
    exit_if_forked(here)
    return answer


def _perform(
    handler: Handler, payload: str | bytes, failures: int, elapsed: float, context: TaskContext | None, scope: Head
) -> tuple[dict[str, Any], bytes]:
    isolate_decimal_context()
    began, here = time.monotonic(), os.getpid()
    try:
        if scope.get("trace"):
            continue_trace(scope["trace"])
        try:
            arguments = handler.bind(codec.decode_object(payload))
        except PayloadError as error:
            raised = None if error.__cause__ is None else _raised(None, error.__cause__, 0, 0.0)
            return {"end": "unfit", "reason": "invalid_payload", "said": truncated(str(error)), "cause": raised}, b""
        call = partial(_call, handler, arguments, context)
        if handler.thread_hooks:
            call = partial(call_with_hooks, handler.thread_hooks, Work(*scope["work"]), call)
        result = _within_memory(handler.memory, call)
        try:
            return {"end": "done"}, for_the_agent(handler, result)
        except PayloadError as error:
            return {"end": "unfit", "reason": "invalid_result", "said": forgotten(result) or truncated(str(error))}, b""
    except BaseException as error:
        exit_if_forked(here, error)
        cause = error
    return error_head(cause, handler, failures, elapsed + time.monotonic() - began), b""


def error_head(
    error: BaseException, handler: Handler | None = None, failures: int = 0, elapsed: float = 0.0
) -> dict[str, Any]:
    """The message about an exception, from which `process_pool.unpacked` raises it again; with the delay that the
    handler's policy wants, if given."""
    try:
        if (said := _said(word := single_error(error))) is None:
            return _raised(handler, error, failures, elapsed)
        return said if type(word).__module__ == Reject.__module__ else {**said, "own": parts_of(word, 0)}
    except Exception as fault:
        # Such as a Retry of a subclass that does not call its `__init__`.
        return _raised(handler, fault, failures, elapsed)


def _said(word: BaseException) -> dict[str, Any] | None:
    """The head for an exception that is a word to the agent; None for any other."""
    match word:
        case Reject():
            own = "" if type(word) is Reject else type(word).__name__
            return {"end": "reject", "reason": reason_text(getattr(word, "reason", word)), "name": own}
        case Retry():
            return {"end": "retry", "reason": reason_text(word.args[0]), "after": str(word.after)}
        case Refuse():
            after = None if word.retry_after is None else str(word.retry_after)
            return {"end": "refuse", "reason": reason_text(word.reason), "after": after}
        case Defer():
            return {"end": "defer", "reason": reason_text(word.args[0]), "after": str(word.seconds)}
        case Throttled():
            said = {"end": "throttled", "reason": reason_text(word.args[0]), "after": str(word.after)}
            return {**said, "limit": word.limit}
    return None


def _call(handler: Handler, arguments: dict[str, Any], context: TaskContext | None) -> Any:
    function = handler.function
    if context is not None and handler.takes.context:
        arguments[handler.takes.context] = context
    if context is not None and handler.yields:
        if handler.asynchronous:
            return run_on_loop(collect_async(handler, context, arguments))
        return collect(handler, context, arguments)
    if inspect.iscoroutinefunction(function):

        async def main() -> Any:
            return await function(**arguments)

        return run_on_loop(main())
    result = function(**arguments)
    return run_on_loop(_wait_for(result)) if inspect.isawaitable(result) else result


async def _wait_for(work: Awaitable[Any]) -> Any:
    return await work


def _raised(handler: Handler | None, error: BaseException, failures: int, elapsed: float) -> dict[str, Any]:
    said = error_text(error)
    starved = isinstance(error, MemoryError) or "start new thread" in said
    if starved and handler is not None and handler.memory is not None:
        said += f": the memory limit of {handler.capability} is {handler.memory} bytes"
    head: dict[str, Any] = {
        "end": "raised",
        "name": utf8_safe(str(type(error).__name__)),
        "said": said,
        "detail": traceback_text(error),
        **parts_of(error),
    }
    if handler is None:
        return head
    # If the policy raises here, the agent asks it again, and reports its error.
    with contextlib.suppress(BaseException):
        head["wait"] = str(next_delay(handler.policy, error, failures, elapsed))
    return head


def _within_memory(limit: int | None, work: Callable[[], Any]) -> Any:
    """``work()``, while the address space of the process is limited to ``limit`` bytes, on Linux."""
    if limit is None or sys.platform != "linux":
        return work()
    before = resource.getrlimit(resource.RLIMIT_AS)
    hard = before[1]
    resource.setrlimit(resource.RLIMIT_AS, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))
    try:
        return work()
    finally:
        # This needs no memory. To leave a `with` does, and where there is none, Python tries that for ever.
        resource.setrlimit(resource.RLIMIT_AS, before)


# -- the process


def stay(number: int, frame: FrameType | None) -> None:
    """Ignores a signal to the agent's group: the agent drains, and decides when this process ends."""


reset_in_forks(stay)


def stay_at_signals() -> None:
    """Set `stay` for the signals that drain the agent; again after a module or task, which may set its own."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stay)


def _folder() -> str:
    try:
        return os.getcwd()
    except OSError:
        # The folder was removed.
        return "/"


def settle_in(head: Head) -> None:
    """Use the agent's import path and arguments, and its level of logging."""
    sys.path[:] = head["path"]
    sys.argv[:] = head["argv"]
    logging.getLogger().setLevel(head["level"])


class _Desk:
    """The state of the worker process."""

    def __init__(self, line: socket.socket, mark: str) -> None:
        self.line = line
        self.mark = mark
        self.busy = False
        #: Whether it is unfit for another task: then its agent starts a new one.
        self.spoilt = False
        #: Whether the task left a thread that still runs, and would keep this process from ending.
        self.held = False
        #: Whether the task closed the copies from which its standard streams are restored.
        self.astray = False
        self.folder = _folder()
        self.standing = standing()
        self.surroundings = Surroundings()
        #: How many threads belong to the process itself, and to the modules of its handlers.
        self.threads = 0
        self.mask = os.umask(0)
        os.umask(self.mask)
        self.main: Head = {}
        self.agent = ""
        #: Seconds that the functions of `atexit` have.
        self.grace = 0.0
        self.recycling = Recycling()
        self.levels: Mapping[str, int] = {}
        self.declared: list[Handler] = []
        self.handlers: dict[str, tuple[Handler, bool]] = {}
        self.streams = (sys.stdin, sys.stdout, sys.stderr)
        #: For each of the files 0, 1 and 2: a copy of its descriptor, and whether it blocks.
        self.files = [(os.dup(number), os.get_blocking(number)) for number in range(3)]

    def watch(self) -> None:
        """In a thread of its own: end with the agent, also in the middle of a task."""
        poll = select.poll()
        poll.register(self.line, 0)
        poll.poll()
        if self.busy:
            end_with_programs(self.mark)

    def work(self) -> None:
        stream = self.line.makefile("rb")
        while not self.spoilt and (frame := receive(stream)) is not None:
            head, body = frame
            self.busy = True
            if head["do"] == "begin":
                self.begin(head)
            elif head["do"] == "load":
                self.load(head)
            else:
                self.run(head, body)
            self.busy = False

    def begin(self, head: Head) -> None:
        settle_in(head)
        self.main, self.agent, self.grace = head["main"], head["agent"], head.get("grace", 0.0)
        self.levels = head.get("levels", {})
        self.recycling = Recycling(*head.get("recycling", ()))

    def load(self, order: Head) -> None:
        # Those that earlier tasks have left do not count.
        before = threading.active_count() if self.handlers else 0
        try:
            self.handlers[f"{order['capability']} {order['where']}"] = find(order, self.declared, self.main)
        except ConfigError as error:
            send(self.line, {"end": "lost", "said": truncated(str(error))})
        else:
            stay_at_signals()
            take_levels(self.levels)
            self.standing, self.surroundings = standing(), Surroundings()
            # The module may have wrapped them anew, as for another encoding.
            self.streams = (sys.stdin, sys.stdout, sys.stderr)
            self.threads += threading.active_count() - before
            send(self.line, {"end": "loaded"})

    def run(self, head: Head, body: bytes) -> None:
        handler, declared = self.handlers[head["key"]]
        log_as(self.agent, head["task"])
        send(self.line, {"end": "begun"})
        threads = busy_threads()
        outlet, context = Outlet(self.line, send), None
        if "context" in head:
            context = rebuilt(head["context"], head["task"], head["failures"], self.agent, outlet)
        outcome, result = perform(handler, body, head["failures"], head["elapsed"], context, head.get("scope"))
        outlet.close()
        if not declared:
            outcome.pop("wait", None)
        try:
            self.tidy()
            closed = any(getattr(stream, "closed", False) for stream in self.streams)
            self.spoilt = closed or outcome.get("name") == "MemoryError"
            left = self.left(threads)
        except Exception as error:
            # Such as a stream that it has detached. The work is done, and its outcome counts.
            left = [f"a process that cannot be put in order ({error_text(error)})"]
        if left:
            self.spoilt = True
            with contextlib.suppress(Exception):
                _log.warning(
                    "task %s left behind %s; its process ends, the next task gets a fresh one",
                    head["task"],
                    ", ".join(left),
                )
        if self.recycling.count_task():
            self.spoilt, outcome["recycled"] = True, self.recycling.reason
        # Before the agent knows: it may close the socket at once, and then this process is to end in order.
        self.busy = False
        try:
            beside = {"threads": threading.active_count() > self.threads, "timers": has_timers()}
            beside["looping"] = asyncio._get_running_loop() is not None
            send(self.line, {**outcome, "last": self.spoilt, **beside}, result)
        except OSError:
            # The handler has closed the socket. Only the exit code can still say why.
            os._exit(UNHEARD)

    def left(self, threads: set[threading.Thread]) -> list[str]:
        """Changes that the task left behind and that `tidy` does not undo."""
        going = sorted(utf8_safe(one.name) for one in busy_threads() - threads)
        self.held = bool(going)
        before, self.standing = self.standing, standing()
        changed = (
            []
            if before == self.standing
            else [
                f"{name} changed" for name, old, new in zip(STANDING, before, self.standing, strict=True) if old != new
            ]
        )
        if is_loop_lost():
            changed.append("a task or a server on its event loop")
        if self.astray:
            changed.append("stdin, stdout or stderr closed")
        if not changed and many_files_open():
            changed.append("many open files")
        return [f"the thread {name}" for name in going] + changed

    def tidy(self) -> None:
        """Restore the process for the next task, as far as that is cheap."""
        signal.setitimer(signal.ITIMER_REAL, 0)
        stop_timers()
        close_dropped_generators()
        with contextlib.suppress(OSError):
            os.chdir(self.folder)
        os.umask(self.mask)
        self.surroundings.put_back()
        allow_own_loop()
        flush_output()
        sys.stdin, sys.stdout, sys.stderr = self.streams
        flush_output()
        self.astray = not all(self.put_back(number) for number in range(3))
        stay_at_signals()

    def put_back(self, number: int) -> bool:
        """Restore one of the files 0, 1 and 2, even if the task closed or redirected it; False when its copy is
        lost."""
        kept, blocking = self.files[number]
        try:
            os.dup2(kept, number)
            if os.get_blocking(number) != blocking:
                os.set_blocking(number, blocking)
        except OSError:
            return False
        return True


def main() -> None:
    """Serve the agent at the other end of the socket whose number is the first argument; the second is the mark."""
    number, mark = int(sys.argv[1]), sys.argv[2]
    os.set_inheritable(number, False)
    os.environ[MARK] = mark
    faulthandler.enable()
    stay_at_signals()
    # A handler of the agent may have it ignored: then programs have no exit code.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    own_pipe()
    write_lines()
    # The agent may have been killed; and programs without the mark are found only while they are its children. After
    # the other functions of `atexit`, which may talk to their programs, as that of a pool does.
    atexit.register(end_marked, mark)
    os.register_at_fork(after_in_child=partial(atexit.unregister, end_marked))
    desk = _Desk(socket.socket(fileno=number), mark)
    # It must close when the worker ends, even if forks go on.
    close_in_forks(desk, number)
    threading.Thread(target=desk.watch, name="agent", daemon=True).start()
    send(desk.line, {"end": "ready"})
    desk.work()
    # Now: a function of `atexit` may take so long that the process ends without it.
    flush_output()
    flush_files()
    if desk.held:
        # Without a wait for its threads: they go on beside the tasks of others, for the time of `atexit` alone.
        end_now(0)
    end_with(0, desk.grace)
