"""An agent's private RQ worker, whose work-horses run handlers. Running agents start this module by name.

Stdin is a pipe from the agent. Its first line holds the Redis URL and a secret, which a command line would expose.
When the pipe closes, the worker kills itself and every process that it started.

Anyone with write access to Redis can add to the queue. The worker therefore runs only orders that the agent signed for
that specific job, and ignores the function, callbacks and webhooks stored in a job.
"""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import hmac
import json
import logging
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from concurrent.futures.thread import _threads_queues
from pathlib import Path
from typing import Any, ClassVar, cast

from rq import Queue, Worker
from rq.job import Job

from streammesh.errors import ConfigError, RqJobFailed
from streammesh.handlers.handler import Handler
from streammesh.isolation.leaked_state import sparing_files, stop_timers
from streammesh.isolation.process_pool import START_TIMEOUT_S
from streammesh.isolation.process_tree import end_descendants, end_marked, end_tree, programs_at_work
from streammesh.isolation.worker_log import log_as, take_levels
from streammesh.isolation.worker_output import flush_output, own_pipe, write_lines
from streammesh.isolation.worker_process import (
    MARK,
    find,
    perform,
    settle_in,
    stay_at_signals,
)
from streammesh.rq import done
from streammesh.rq.job_authentication import proof_of
from streammesh.runtime.forced_exit import EXIT_WAIT_S, finish_files
from streammesh.serialization import codec
from streammesh.store.connections import URLInFile
from streammesh.store.sync_redis_client import blocking_client
from streammesh.text.printable import logger

#: The time after which an `atexit` function, or the wait for an executor's jobs, is interrupted.
CLEANUP_TIMEOUT_S = 10.0

_log = logger("streammesh.worker")


class Order(Job):
    """An RQ job that runs only if it carries an order signed by the agent."""

    #: The settings that the agent sent when it started the worker.
    settings: ClassVar[Mapping[str, Any]]

    def _execute(self) -> Any:
        order = self._order()
        if order is None:
            message = (
                f"job {self.id} of RQ's queue {self.origin} was not signed by agent {self.settings['agent']}: "
                "nothing was run"
            )
            logging.getLogger("streammesh.agent").error(
                "agent=%s rejected a foreign job in its private RQ queue: %s", self.settings["agent"], ascii(message)
            )
            raise RqJobFailed(message)
        answer = json.dumps(self._answer(order))
        return {"answer": answer, "proof": proof_of(self.settings["secret"], f"end of {self.id}", answer)}

    def _answer(self, order: Mapping[str, Any]) -> dict[str, Any]:
        own_pipe()
        # Set up logging first, or `logging.basicConfig` in the imported module would reopen the log for each task.
        log_as(self.settings["agent"], order["task"])
        _clear_inherited_exit_hooks()
        try:
            handler, declared = self._load_handler(order)
        except ConfigError as error:
            return {"head": {"end": "lost", "said": str(error)}, "body": ""}
        stay_at_signals()
        # Repeat the setup, because the import may have configured loggers.
        take_levels(self.settings.get("levels", {}))
        log_as(self.settings["agent"], order["task"])
        self._report("began", done.began)
        with sparing_files():
            head, body = perform(
                handler, order["payload"], order["failures"], order["elapsed"], scope=order.get("scope")
            )
            stop_timers()
        self._report("returned", done.returned)
        if not declared:
            head.pop("wait", None)
        _clean_up_before_exit(order["task"])
        return {"head": head, "body": body.decode()}

    def _report(self, state: str, via_redis: Callable[[Job, Any], None]) -> None:
        """Report progress over the agent's pipe, so that the handler's timeout stops even if Redis is unavailable."""
        try:
            pipe, inode = self.settings["pipe"]
            # The handler may have closed the pipe and reused its file descriptor.
            if os.fstat(pipe).st_ino != inode:
                raise OSError
            os.write(pipe, f"{state} {self.id}\n".encode())
        except OSError:
            via_redis(self, self.connection)

    def _load_handler(self, order: Mapping[str, Any]) -> tuple[Handler, bool]:
        """Import the handler under a separate timeout, because the handler's own timeout has not started."""

        def on_timeout(*_: object) -> None:
            raise TimeoutError(
                f"the import did not finish within {START_TIMEOUT_S:.0f} s; check what the module is waiting for"
            )

        # RQ's job timeout also uses SIGALRM, so restore it afterwards.
        previous, limit = signal.signal(signal.SIGALRM, on_timeout), signal.alarm(int(START_TIMEOUT_S))
        try:
            return find(order, [], self.settings["main"])
        finally:
            signal.alarm(limit)
            signal.signal(signal.SIGALRM, previous)

    def _order(self) -> Mapping[str, Any] | None:
        try:
            text, proof = self.kwargs["order"], self.kwargs["proof"]
            if hmac.compare_digest(proof_of(self.settings["secret"], self.id, text), proof):
                return codec.decode_object(text, limit=4 * codec.MAX_BYTES)
        except Exception:
            return None
        return None

    @property
    def func(self) -> Any:
        return None

    @property
    def success_callback(self) -> Any:
        return done.succeeded

    @property
    def failure_callback(self) -> Any:
        return done.failed

    @property
    def stopped_callback(self) -> Any:
        return done.stopped

    def send_webhooks(self, *_: Any, **__: Any) -> None:
        """Send nothing, because the webhook URLs in a job are untrusted."""


class PrivateWorker(Worker):
    """An RQ worker that kills each work-horse's descendants when it ends, and always records the job's outcome."""

    mark: ClassVar[str]
    #: The job whose work-horse may be killed. Stop commands arrive on another thread and can be late, so the lock
    #: prevents the next work-horse from starting during a kill.
    _watched = ""
    _killing = threading.RLock()

    def setup_work_horse_signals(self) -> None:
        stay_at_signals()

    def check_for_suspension(self, burst: bool) -> None:
        """Ignore `rq suspend`, because the agent has already started the tasks that this worker runs."""

    def kill_horse(self, sig: signal.Signals = signal.SIGKILL) -> None:
        with self._killing:
            on_main_thread = threading.current_thread() is threading.main_thread()
            if self._watched and (on_main_thread or self._watched == self._stopped_job_id):
                # Kill descendants first, because unmarked children can be found only while their parent is alive.
                end_marked(self.mark)
                # RQ kills the process group, but just after the fork that is still the worker's group.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self.horse_pid, sig)

    def wait_for_horse(self) -> Any:
        horse = self.horse_pid
        if hasattr(os, "waitid"):
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_PID, horse, os.WEXITED | os.WNOWAIT)
        with self._killing:
            self._watched = ""
        end_tree(horse, self.mark)
        return super().wait_for_horse()

    def monitor_work_horse(self, job: Job, queue: Queue, execution: Any = None) -> None:
        current = {} if execution is None else {"execution": execution}  # RQ 2 does not pass one.
        self._watched = job.id
        if self._stopped_job_id == job.id:
            # The stop command arrived before the fork.
            self.kill_horse()
        super().monitor_work_horse(job, queue, **current)
        # RQ treats exit code 0 as success, even if the job never finished.
        with contextlib.suppress(Exception):
            if job.get_status() in ("started", "queued"):
                message = "Work-horse terminated unexpectedly; waitpid returned 0; "
                self.handle_job_failure(job, queue=queue, exc_string=message, **current)


def _clear_inherited_exit_hooks() -> None:
    """Drop the `atexit` functions and finalizers that the work-horse inherited from the worker."""
    atexit._clear()
    finalize: Any = weakref.finalize
    for finalizer in [*finalize._registry]:
        finalizer.atexit = False
    finalize._registered_with_atexit = False


def _clean_up_before_exit(task: str) -> None:
    """Do the exit cleanup that RQ skips by calling `os._exit`, and log any work that is cut off.

    This waits for executors, runs `atexit` functions, flushes files and kills remaining child processes.
    """
    for thread in [*_threads_queues]:
        # Skip executors that the handler shut down without waiting.
        if getattr(getattr(thread, "_args", [lambda: None])[0](), "_shutdown", False):
            cast("dict[Any, Any]", _threads_queues).pop(thread)
    for pool_hook in reversed(vars(threading)["_threading_atexits"]):
        _run_with_timeout(pool_hook, CLEANUP_TIMEOUT_S)
    # The multiprocessing hook waits for all children, so run it last, after they have been killed.
    multiprocessing_hook = getattr(sys.modules.get("multiprocessing.util"), "_exit_function", lambda: None)
    atexit.unregister(multiprocessing_hook)
    _run_with_timeout(atexit._run_exitfuncs, CLEANUP_TIMEOUT_S)
    threads = (
        candidate
        for candidate in threading.enumerate()
        if not candidate.daemon and candidate is not threading.current_thread()
    )
    leftovers = [
        *(f"the thread {thread.name}" for thread in threads),
        *(f"the program {program}" for program in programs_at_work()),
    ]
    if leftovers:
        message = "task %s left behind %s, which will be killed with its work-horse; wait for them in the handler"
        _log.warning(message, task, ", ".join(leftovers[:5]))
    # Logging handlers such as MemoryHandler buffer their records.
    _run_with_timeout(logging.shutdown, CLEANUP_TIMEOUT_S)
    finish_files()
    flush_output()
    end_descendants()
    _run_with_timeout(multiprocessing_hook, EXIT_WAIT_S)


def _run_with_timeout(work: Callable[[], object], seconds: float) -> None:
    """Call ``work``, raising `TimeoutError` in it every ``seconds`` until it returns."""

    def on_timeout(*_: object) -> None:
        raise TimeoutError(f"exit cleanup took longer than {seconds:g} s and was interrupted")

    previous = signal.signal(signal.SIGALRM, on_timeout)
    with contextlib.suppress(Exception):
        try:
            signal.setitimer(signal.ITIMER_REAL, seconds, seconds)
            work()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, previous)


def _end_with_agent(pipe: int, mark: str) -> None:
    def watch() -> None:
        while os.read(pipe, 1):
            pass
        while True:
            end_tree(os.getpid(), mark)

    threading.Thread(target=watch, name="agent", daemon=True).start()


def _read_settings(pipe: int) -> dict[str, Any]:
    """Read the agent's first line without buffering. The rest of the pipe only signals the agent's exit."""
    line = b""
    while not line.endswith(b"\n"):
        line += os.read(pipe, 1) or b"\n"
    settings: dict[str, Any] = json.loads(line)
    return settings


def main() -> None:
    """Serve the agent on stdin until it exits. The command-line arguments are the queue and the process mark."""
    _, queue, mark = sys.argv
    pipe = os.dup(0)
    with open(os.devnull, "rb") as devnull:
        # Handlers get an empty stdin.
        os.dup2(devnull.fileno(), 0)
    settings = _read_settings(pipe)
    os.set_inheritable(settings["pipe"][0], False)
    os.environ[MARK] = mark
    faulthandler.enable()
    settle_in(settings)
    write_lines()
    _end_with_agent(pipe, mark)
    Order.settings, PrivateWorker.mark = settings, mark
    url = settings["url"]
    if "file" in settings:
        url = URLInFile(url)
        url.file = Path(settings["file"])
    client = blocking_client(url, patient=True)
    queues = [Queue(queue, connection=client, serializer="json", job_class=Order)]
    PrivateWorker(queues, mark, connection=client, serializer="json", job_class=Order).work(logging_level="WARNING")
