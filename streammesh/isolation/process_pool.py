"""Handlers with isolation="process", on the agent's side: its worker processes, their messages, and their end.

A worker does one task at a time and stays warm for the next. It has a session of its own, so that a signal to the
agent's group does not reach it. It is connected by a socket, its messages are JSON: nothing is pickled. When a worker
ends, or a timeout kills it, all processes that it started are killed too, only its own task fails, and a new worker
replaces it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import secrets
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from streammesh.errors import ConfigError, PayloadError, WorkerDied
from streammesh.handlers.context import TaskContext
from streammesh.handlers.handler import Handler, place
from streammesh.handlers.results import Unfit
from streammesh.handlers.yielded_parts import PARTS, made_of
from streammesh.isolation.agent_program import AgentProgram
from streammesh.isolation.carried_errors import as_its_class, rebuilt
from streammesh.isolation.orphan_killer import OrphanKiller
from streammesh.isolation.process_tree import end_marked, end_tree
from streammesh.isolation.worker_context import described
from streammesh.isolation.worker_process import FRAME, SIZES, UNHEARD, packed, wanted
from streammesh.runtime.call_timeout import CallTimeout
from streammesh.runtime.guarded_call import EXHAUSTED_RETRY_S
from streammesh.runtime.host_exit import patched_by_gevent
from streammesh.runtime.protected_tasks import unlisted
from streammesh.runtime.recycling import Recycling
from streammesh.runtime.task_control_exceptions import Defer, Refuse, Reject, Retry, Throttled
from streammesh.runtime.user_forks import close_in_forks
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text
from streammesh.wire.text_checks import truncated

__all__ = [
    "LEAVE",
    "START",
    "STARTS",
    "Workers",
    "command_for",
    "how_it_ended",
    "log_of_the_agent",
    "result_of_parts",
    "unpacked",
]


#: Seconds that a worker may take to start and to import the handler's module; they are not the task's.
START = 120.0
#: How often a worker is started when it ends before it is ready, or before it has received the task.
STARTS = 3
#: Seconds after which a worker without work is ended.
IDLE = 300.0
#: Seconds after which the log names an import that a task waits for, and a worker that takes no task is killed.
SLOW = 10.0
#: Seconds that the workers have to end by themselves when the agent leaves, beyond the time for `atexit`.
LEAVE = 2.0
#: In place of an exit code that the kernel tells nobody.
UNTOLD = 1 << 16
#: The options of this interpreter, such as -O and -W, as multiprocessing passes them on.
_flags: Callable[[], list[str]] = vars(subprocess)["_args_from_interpreter_flags"]
#: Seconds to wait after a worker's end for the end of its socket, and the other way round.
GAP = 0.5

_log = logging.getLogger("streammesh.agent")

_SENT = frozenset({-signal.SIGTERM, -signal.SIGINT, -signal.SIGHUP})
_CRASHES = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGABRT, signal.SIGSYS})


#: The reason of an Unfit: there may be other code on the disk than when this agent began.
NOT_LOADED = "not_loaded"


class Workers:
    """The worker processes of the agent ``me``: one for each task that runs, and idle ones. At its end each has
    ``grace`` seconds for its functions of `atexit`."""

    def __init__(self, me: str, grace: float, recycling: Recycling | None = None) -> None:
        self._me = me
        self._grace = grace
        self._recycling = recycling or Recycling()
        self._program = AgentProgram()
        self._idle: list[_Worker] = []
        self._all: set[_Worker] = set()
        #: The beginning of the marks of all its workers.
        self._mark = f"streammesh-worker-{secrets.token_hex(8)}"
        self._killer: OrphanKiller | None = None
        self._log_blocks = log_of_the_agent() == 2 and sys.platform != "win32" and os.get_blocking(2)

    def restore_log(self) -> None:
        """After a task in any other process: a program that was killed may have left the log non-blocking, where the
        process could not have one of its own (see `own_pipe`)."""
        if self._log_blocks:
            with contextlib.suppress(OSError):
                os.set_blocking(2, True)

    async def run(
        self,
        handler: Handler,
        task: str,
        payload: str,
        failures: int,
        elapsed: float,
        begun: Callable[..., None],
        context: TaskContext | None = None,
        scope: Mapping[str, Any] | None = None,
    ) -> bytes:
        """Run a task in a worker, and return its result as JSON; ``begun`` is called when the handler's function is
        about to run, and ``begun(seconds)`` where it needs a process anew, for so long at most. ``context`` is for a
        handler that takes one, or yields: it gets the chunks and the progress.

        Raises the handler's exception (a class of the same name and kind), Unfit, ConfigError when the function cannot
        be loaded there, WorkerDied. When it is cancelled, it kills the worker and all processes that the worker started
        before it raises.
        """
        key = f"{handler.capability} {place(handler.function)}"
        order = {"do": "run", "key": key, "task": task, "failures": failures, "elapsed": elapsed}
        if scope:
            order["scope"] = scope
        if context is not None:
            order["context"] = described(context)
        fresh = given = False
        for again in reversed(range(STARTS)):
            worker = await self._ready(handler, key, fresh=fresh)
            try:
                await worker.begin(order, payload.encode())
                begun()
                head, body = await worker.receive()
                while context is not None and head["end"] in ("chunk", "progress", "spent"):
                    given = True
                    if head["end"] == "progress":
                        context.report(context, json.loads(body))
                    elif head["end"] == "spent":
                        context.spend(*json.loads(body))
                    else:
                        context.chunks.give(context, body)
                        # Meanwhile the handler waits, as soon as the socket is full.
                        await context.drain()
                    head, body = await worker.receive()
            except _Gone as gone:
                # A thread that an earlier task has left there may have ended it: the task starts again, once, where
                # there is none, unless somebody has seen a part of its result.
                fresh = gone.begun and worker.is_shared(handler) and not fresh and not given
                self._lost(task, handler, gone, again=bool(again) and (fresh or not gone.begun))
                # The start of the next process is not its time either.
                begun(START)
                continue
            except BaseException:
                await worker.end()
                raise
            self._release(worker, handler, key, head)
            return unpacked(head, body)
        raise AssertionError

    def _release(self, worker: _Worker, handler: Handler, key: str, head: Mapping[str, Any]) -> None:
        """Keep a worker for the next task, unless ``head``, its report on the last one, says that it is exiting."""
        if head.get("recycled"):
            _log.info("agent=%s recycling a worker process: %s", self._me, head["recycled"])
        if head["last"]:
            worker.close()
        else:
            self._rest(worker, head, key if handler.memory or head.get("looping") else "")

    def _lost(self, task: str, handler: Handler, gone: _Gone, *, again: bool) -> None:
        """The worker of a task has ended. Raises WorkerDied, unless the task begins ``again``."""
        said = how_it_ended(gone.code, handler)
        if not again:
            raise WorkerDied(said) from None
        if gone.begun:
            _log.warning(
                "agent=%s task=%s begins once more, as an earlier one may be to blame: %s", self._me, task, said
            )

    async def _ready(self, handler: Handler, key: str, *, fresh: bool) -> _Worker:
        """A worker that has loaded the handler; ``fresh``: one that has done no task."""
        starts = 0
        while True:
            worker = (None if fresh else self._take_idle(key, shares=handler.memory is None)) or self._start()
            if key in worker.loaded:
                return worker
            warm = bool(worker.loaded)
            starts += not warm
            try:
                async with asyncio.timeout(START):
                    await worker.load(handler, key)
            except _Gone as gone:
                # An earlier task has ended it; or a signal to all processes of a service, before it could ignore it.
                if warm or (gone.code in _SENT and starts < STARTS):
                    continue
                said = how_it_ended(gone.code, handler).replace("did this task", "loaded the handler")
                if gone.code == 1 and not worker.started:
                    said = "its process could not start (the agent's log says why); after an upgrade, restart the agent"
                raise WorkerDied(said) from None
            except TimeoutError:
                await worker.end()
                where = place(handler.function)
                raise ConfigError(
                    f"its process did not load {where} within {START:.0f} s; see what its import waits for"
                ) from None
            except BaseException:
                await worker.end()
                raise
            return worker

    def _take_idle(self, key: str, *, shares: bool) -> _Worker | None:
        """The warmest one that is kept for this handler; else, if it ``shares``, the warmest one that is for all."""
        for only in (key, "") if shares else (key,):
            for worker in reversed([one for one in self._idle if one.only == only]):
                self._idle.remove(worker)
                if worker.alive:
                    return worker
                worker.close()
        return None

    def _start(self) -> _Worker:
        """A new worker. Raises Refuse where this machine or process has no room for one: others may. Raises
        ConfigError under gevent."""
        if patched_by_gevent("threading"):
            raise ConfigError(
                'isolation="process" needs threads, and gevent has patched them; call monkey.patch_all() in the web '
                "server alone, not in a module that the agent imports"
            )
        self._killer = self._killer or OrphanKiller(command_for("streammesh.isolation.orphan_killer", self._mark))
        try:
            worker = _Worker(
                self._me, f"{self._mark}-{secrets.token_hex(8)}", self._grace, self._program, self._recycling
            )
        except OSError as error:
            raise Refuse(f"no process could be started: {error_text(error)}", retry_after=EXHAUSTED_RETRY_S) from None
        self._all.add(worker)
        worker.ended.add_done_callback(lambda _: self._all.discard(worker))
        return worker

    def _rest(self, worker: _Worker, head: Mapping[str, Any], only: str) -> None:
        """Keep it for the next task; ``head`` says what tasks have left there."""
        worker.threads, worker.timers, worker.only = head["threads"], head.get("timers", False), only
        self._idle.append(worker)
        worker.rests = asyncio.get_running_loop().time()
        if not worker.looked_after:
            worker.looked_after = True
            self._look_after(worker)

    def _look_after(self, worker: _Worker) -> None:
        """End it when it has been idle for IDLE seconds. One timer for each worker, not for each task."""
        loop = asyncio.get_running_loop()
        left = worker.rests + IDLE - loop.time()
        if worker in self._idle and left <= 0:
            self._idle.remove(worker)
            worker.close()
        elif worker.alive:
            loop.call_later(max(left, 1.0), self._look_after, worker)

    async def close(self) -> None:
        """End the workers and the processes that they started; they get a moment to end by themselves."""
        # An idle one that has died is not among all any more, and its socket is still open.
        workers = list({*self._all, *self._idle})
        self._idle.clear()
        for worker in workers:
            worker.close()
        if workers:
            _, going = await asyncio.wait([worker.ended for worker in workers], timeout=self._grace + LEAVE)
            if going:
                _log.warning("agent=%s %d worker processes did not end in time, and are killed", self._me, len(going))
            # A process that cannot be killed (it waits for a dead disk, say) does not delay the agent.
            await asyncio.wait([unlisted(worker.end()) for worker in workers], timeout=LEAVE)
        if self._killer is not None:
            self._killer.close()


class _Gone(Exception):
    """The worker has ended, or its socket; ``code`` as `subprocess.Popen.returncode`, None for the socket alone."""

    def __init__(self, code: int | None, *, begun: bool) -> None:
        super().__init__()
        self.code, self.begun = code, begun


class _Worker:
    """One worker process; it and its child programs are found by ``mark``."""

    def __init__(self, me: str, mark: str, grace: float, program: AgentProgram, recycling: Recycling) -> None:
        self._recycling = recycling
        self._program = program
        self.loaded: set[str] = set()
        #: Idle since then, by the loop's clock.
        self.rests = 0.0
        self.looked_after = self.started = False
        #: Whether its tasks have left threads, and timers on its loop.
        self.threads = self.timers = False
        #: The one handler that it is kept for: what others keep would count for its limit of memory; or it has left
        #: a loop running, as the sync client of Playwright does, and no other could begin one.
        self.only = ""
        self._me = me
        self._loop = asyncio.get_running_loop()
        self._mark = mark
        self._grace = grace
        self._lock = threading.Lock()
        self._reaped = False
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._begun = False
        #: Done with the exit code when the worker, and all processes that it started, have ended.
        self.ended: asyncio.Future[int] = self._loop.create_future()
        ours, theirs = socket.socketpair()
        # The application may have called `socket.setdefaulttimeout`.
        theirs.settimeout(None)
        self._line = ours
        close_in_forks(self, ours.fileno())
        with theirs:
            self._process = subprocess.Popen(
                command_for("streammesh.isolation.worker_process", str(theirs.fileno()), self._mark),
                stdin=subprocess.DEVNULL,
                stdout=log_of_the_agent(),
                stderr=subprocess.STDOUT,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
                cwd=program.folder,
            )
        threading.Thread(target=self._see_off, name=f"{me} worker", daemon=True).start()

    def is_shared(self, handler: Handler) -> bool:
        """Whether code of earlier tasks runs beside that of ``handler``; timers do only beside an ``async def``."""
        return self.threads or (self.timers and handler.asynchronous)

    @property
    def alive(self) -> bool:
        """Whether it can take a task, as far as the agent knows."""
        return not self.ended.done() and not (self._reader and self._reader.at_eof())

    async def load(self, handler: Handler, key: str) -> None:
        """Let the worker load the handler; the first time, set the worker up before. Raises ConfigError."""
        if self._reader is None:
            self._reader, self._writer = await asyncio.open_unix_connection(sock=self._line)
            await self.receive()
            self._begun, self.started = False, True
            begin = {"do": "begin", "agent": self._me, "grace": self._grace, **self._program.surroundings()}
            begin["recycling"] = [self._recycling.max_tasks, self._recycling.max_memory_bytes]
            await self.send(begin)
        await self.send({"do": "load", **wanted(handler)})
        said = "agent=%s a task of %s waits: its process has been importing %s for %.0f s"
        slow = self._loop.call_later(
            SLOW, _log.warning, said, self._me, handler.capability, place(handler.function), SLOW
        )
        try:
            head, _ = await self.receive()
        finally:
            slow.cancel()
        self._begun = False
        if head["end"] == "lost":
            raise Unfit(head["said"], NOT_LOADED)
        self.loaded.add(key)

    async def begin(self, order: Mapping[str, Any], payload: bytes) -> None:
        """Give it a task, and wait until it has begun. Raises _Gone; it is killed where it does not answer, as when a
        thread that an earlier task has left holds the interpreter."""

        def kill() -> None:
            _log.warning("agent=%s a worker process has taken no task for %.0f s, and is killed", self._me, SLOW)
            self._signal(signal.SIGKILL)

        timer = CallTimeout(self._loop, SLOW + GAP, kill)
        try:
            await self.send(order, payload)
            await self.receive()
        finally:
            timer.cancel()

    async def send(self, head: Mapping[str, Any], body: bytes = b"") -> None:
        assert self._writer is not None
        self._begun = False
        with contextlib.suppress(OSError):
            self._writer.write(packed(head, body))
            await self._writer.drain()

    async def receive(self) -> tuple[dict[str, Any], bytes]:
        """The next frame. Raises _Gone."""
        assert self._reader is not None
        try:
            word, head, body = SIZES.unpack(await self._reader.readexactly(SIZES.size))
            if word != FRAME:
                await self.end()
                raise _Gone(UNHEARD, begun=True)
            text = await self._reader.readexactly(head)
            rest = await self._reader.readexactly(body) if body else b""
        except (OSError, asyncio.IncompleteReadError):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(self.ended), GAP)
            code = self.ended.result() if self.ended.done() else None
            await self.end()
            raise _Gone(code, begun=self._begun) from None
        self._begun = True
        frame: dict[str, Any] = json.loads(text)
        return frame, rest

    def close(self) -> None:
        """Let it end by itself."""
        if self._writer is not None:
            self._writer.close()
        else:
            self._line.close()

    async def end(self) -> None:
        """Kill it; returns when the worker, and all processes that it started, have ended."""
        if not self.ended.done():
            # It stands still while its children are found: nothing tells whose they are when it has ended.
            self._signal(signal.SIGSTOP)
            try:
                threading.Thread(target=self._kill, name=f"{self._me} worker", daemon=True).start()
            except RuntimeError:
                self._kill()
        self.close()
        await asyncio.shield(self.ended)

    def _kill(self) -> None:
        end_marked(self._mark)
        self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        with self._lock, contextlib.suppress(ProcessLookupError):
            if not self._reaped:
                os.kill(self._process.pid, number)

    def _see_off(self) -> None:
        """In a thread: wait for its end, then kill the processes that it has left. Until it is reaped, no other group
        gets its number."""
        pid, untold = self._process.pid, False
        if hasattr(os, "waitid"):
            try:
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            except ChildProcessError:
                # The application ignores SIGCHLD: the kernel has reaped it.
                untold = True
            end_tree(pid, self._mark)
        with self._lock:
            code = self._process.wait()
            self._reaped = True
        code = UNTOLD if untold else code
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._off, code)

    def _off(self, code: int) -> None:
        if not self.ended.done():
            self.ended.set_result(code)
        if self._writer is not None:
            # A fork of it may keep the socket open; data that it wrote before its end is read first.
            self._loop.call_later(GAP, self._writer.transport.abort)


def unpacked(head: Mapping[str, Any], body: bytes) -> bytes:
    """The result in a worker's last message about a task. Raises the handler's exception, and Unfit."""
    match head["end"]:
        case "done":
            return body
        case "lost":
            raise Unfit(head["said"], NOT_LOADED)
        case "unfit":
            raise Unfit(head["said"], head["reason"]) from (rebuilt(head["cause"]) if head.get("cause") else None)
        case "raised":
            raise rebuilt(head)
    raise as_its_class(_word(head), head.get("own"))


def _word(head: Mapping[str, Any]) -> BaseException:
    match head["end"]:
        case "reject":
            own: type[Reject] = type(head["name"], (Reject,), {}) if head["name"] else Reject
            return own(head["reason"])
        case "retry":
            return Retry(float(head["after"]), head["reason"])
        case "refuse":
            return Refuse(head["reason"], None if head["after"] is None else float(head["after"]))
        case "defer":
            return Defer(float(head["after"]), head["reason"])
    return Throttled(head["limit"], float(head["after"]), head["reason"])


def result_of_parts(handler: Handler, parts: bytes) -> bytes:
    """The result, as JSON, that the handler makes of the parts that its process has yielded. Raises Unfit."""
    try:
        return codec.encode(made_of(handler, codec.decode(parts, limit=PARTS)), what="result")
    except PayloadError as error:
        raise Unfit(truncated(str(error)), "invalid_result") from None


def command_for(module: str, *args: str) -> list[str]:
    """The command that calls ``main`` of one of our modules in a Python like this one. It imports nothing from the
    current folder, where a file may have the name of a standard module."""
    boot = f"import sys; sys.path.append(sys.argv.pop()); from {module} import main; main()"
    return [sys.executable, *_flags(), "-P", "-c", boot, *args, str(Path(__file__).parents[2])]


def how_it_ended(code: int | None, handler: Handler) -> str:
    """A text that says how the process of a handler ended in the middle of a task, and where to look."""
    if code is None or code == UNHEARD:
        return (
            "its process closed the socket to the agent, or wrote to it, while it did this task; use and close only "
            "files that you have opened"
        )
    if code == UNTOLD:
        return (
            "its process ended while it did this task; how is unknown, since the application ignores SIGCHLD: it was "
            "killed, or something called os._exit"
        )
    if code >= 0:
        said = f"its process ended with exit code {code} while it did this task"
        if handler.memory is not None:
            return (
                f"{said}: it may have reached the memory limit of {handler.capability}, {handler.memory} bytes: "
                "raise memory=; else something called os._exit, or exit in native code"
            )
        return f"{said}: something called os._exit, or exit in native code; raise an error instead"
    number = -code
    name = signal.Signals(number).name if number in set(signal.Signals) else "a signal"
    said = f"its process was killed by {name} (signal {number}) while it did this task"
    if number == signal.SIGKILL:
        said += "; the kernel does that when memory runs out (see dmesg, or the limit of the container)"
    elif number in _CRASHES:
        said += ", as by a crash in native code; its Python stack is in the agent's log"
    if handler.memory is not None and number in (signal.SIGKILL, *_CRASHES):
        said += f"; the memory limit of {handler.capability} is {handler.memory} bytes"
    return said


def log_of_the_agent() -> int:
    """The file for a handler's output: the agent's own stderr. In a program that was started without one, a
    connection may have its number: Python lets no child inherit those."""
    try:
        return 2 if os.get_inheritable(2) else subprocess.DEVNULL
    except OSError:
        return subprocess.DEVNULL
