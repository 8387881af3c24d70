"""An agent's private RQ worker; its work-horses run the handlers.

Its stdin is a pipe from the agent. The first line holds the URL of the server and a secret (a command line would show
both). When the pipe ends, the agent has ended, and the worker ends with all processes that it started.

Anybody who may write to the server may also write into the queue. So the worker trusts only orders that the agent has
signed, for this very job: it refuses any other job, and reads none of the functions, callbacks and addresses that RQ
would call for a job.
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
from streammesh.isolation.process_pool import START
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
from streammesh.runtime.forced_exit import LAST, finish_files
from streammesh.serialization import codec
from streammesh.store.connections import URLInFile
from streammesh.store.sync_redis_client import blocking_client
from streammesh.wire.printable import logger

__all__ = ["main"]

#: Seconds after which a function of `atexit`, or the wait for the jobs of pools, is interrupted.
GOODBYE = 10.0

_log = logger("streammesh.worker")


class Order(Job):
    """A job as this worker sees it: an order of the agent, or nothing."""

    #: The settings that the agent sent when it started the worker.
    said: ClassVar[Mapping[str, Any]]

    def _execute(self) -> Any:
        given = self._order()
        if given is None:
            said = (
                f"job {self.id} of RQ's queue {self.origin} is not one of agent {self.said['agent']}: nothing was run"
            )
            logging.getLogger("streammesh.agent").error(
                "agent=%s refused a job of somebody who writes into its queue: %s", self.said["agent"], ascii(said)
            )
            raise RqJobFailed(said)
        answer = json.dumps(self._answer(given))
        return {"answer": answer, "proof": proof_of(self.said["secret"], f"end of {self.id}", answer)}

    def _answer(self, given: Mapping[str, Any]) -> dict[str, Any]:
        own_pipe()
        # Before the import: there `logging.basicConfig` would open the agent's file anew for each task.
        log_as(self.said["agent"], given["task"])
        _forget_goodbyes()
        try:
            handler, declared = self._loaded(given)
        except ConfigError as error:
            return {"head": {"end": "lost", "said": str(error)}, "body": ""}
        stay_at_signals()
        # Once more: the import may have set up loggers.
        take_levels(self.said.get("levels", {}))
        log_as(self.said["agent"], given["task"])
        self._tell("began", done.began)
        with sparing_files():
            head, body = perform(
                handler, given["payload"], given["failures"], given["elapsed"], scope=given.get("scope")
            )
            stop_timers()
        self._tell("returned", done.returned)
        if not declared:
            head.pop("wait", None)
        _end_in_order(given["task"])
        return {"head": head, "body": body.decode()}

    def _tell(self, state: str, by_the_server: Callable[[Job, Any], None]) -> None:
        """Tell the agent by its pipe: the handler's time ends though the server is away."""
        try:
            pipe, inode = self.said["pipe"]
            # The handler may have closed it, and opened a file of its own under that number.
            if os.fstat(pipe).st_ino != inode:
                raise OSError
            os.write(pipe, f"{state} {self.id}\n".encode())
        except (KeyError, OSError):
            # Agents from before an upgrade of the package have no such pipe.
            by_the_server(self, self.connection)

    def _loaded(self, given: Mapping[str, Any]) -> tuple[Handler, bool]:
        """As `find`, within START seconds: the handler's own time has not begun."""

        def late(*_: object) -> None:
            raise TimeoutError(f"not within {START:.0f} s; see what its import waits for")

        # RQ's own limit has the same signal.
        former, limit = signal.signal(signal.SIGALRM, late), signal.alarm(int(START))
        try:
            return find(given, [], self.said["main"])
        finally:
            signal.alarm(limit)
            signal.signal(signal.SIGALRM, former)

    def _order(self) -> Mapping[str, Any] | None:
        try:
            text, proof = self.kwargs["order"], self.kwargs["proof"]
            if hmac.compare_digest(proof_of(self.said["secret"], self.id, text), proof):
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
        """Notifies nobody: anybody could have written the address in a job."""


class Horses(Worker):
    """RQ's worker; its work-horses kill the processes that they started, and it reports the end of each."""

    mark: ClassVar[str]
    #: The job whose work-horse may be killed now. A stop command comes in another thread, and may come late: while that
    #: kills, no other work-horse begins.
    _watched = ""
    _killing = threading.RLock()

    def setup_work_horse_signals(self) -> None:
        stay_at_signals()

    def check_for_suspension(self, burst: bool) -> None:
        """`rq suspend` is meant for RQ's own workers. This one is a part of its agent, whose tasks have begun."""

    def kill_horse(self, sig: signal.Signals = signal.SIGKILL) -> None:
        with self._killing:
            own = threading.current_thread() is threading.main_thread()
            if self._watched and (own or self._watched == self._stopped_job_id):
                # First: its children without the mark are found only while it lives.
                end_marked(self.mark)
                # Not its group, as RQ does: for a moment after the fork that is the worker's.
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

    def monitor_work_horse(self, job: Job, queue: Queue, execution: Any) -> None:
        self._watched = job.id
        if self._stopped_job_id == job.id:
            # The command came before the fork.
            self.kill_horse()
        super().monitor_work_horse(job, queue, execution)
        # RQ takes an exit code of 0 for the successful end of a job.
        with contextlib.suppress(Exception):
            if job.get_status() in ("started", "queued"):
                said = "Work-horse terminated unexpectedly; waitpid returned 0; "
                self.handle_job_failure(job, queue=queue, exc_string=said, execution=execution)


def _forget_goodbyes() -> None:
    """The functions of `atexit` that RQ's worker has are not for its fork to call; nor are its finalizers."""
    atexit._clear()
    finalize: Any = weakref.finalize
    for one in [*finalize._registry]:
        one.atexit = False
    finalize._registered_with_atexit = False


def _end_in_order(task: str) -> None:
    """RQ ends a work-horse by `os._exit`: let pools finish their jobs, call the functions of `atexit`, write what files
    hold back, and end the programs that are left. The log names what is cut off."""
    for thread in [*_threads_queues]:
        # The handler has said that it does not wait for the jobs of a pool that it has shut down.
        if getattr(getattr(thread, "_args", [lambda: None])[0](), "_shutdown", False):
            cast("dict[Any, Any]", _threads_queues).pop(thread)
    for of_a_pool in reversed(vars(threading)["_threading_atexits"]):
        _bounded(of_a_pool, GOODBYE)
    # That of `multiprocessing` waits for all children: it comes last, when they have ended.
    of_children = getattr(sys.modules.get("multiprocessing.util"), "_exit_function", lambda: None)
    atexit.unregister(of_children)
    _bounded(atexit._run_exitfuncs, GOODBYE)
    threads = (one for one in threading.enumerate() if not one.daemon and one is not threading.current_thread())
    left = [*(f"the thread {one.name}" for one in threads), *(f"the program {one}" for one in programs_at_work())]
    if left:
        said = "task %s left behind %s; its work-horse ends, and they do too: wait for them in the handler"
        _log.warning(said, task, ", ".join(left[:5]))
    # Handlers may hold records back, as a MemoryHandler does.
    _bounded(logging.shutdown, GOODBYE)
    finish_files()
    flush_output()
    end_descendants()
    _bounded(of_children, LAST)


def _bounded(work: Callable[[], object], seconds: float) -> None:
    """Do ``work``, and interrupt it each time that ``seconds`` have passed."""

    def late(*_: object) -> None:
        raise TimeoutError(f"it took longer than {seconds:g} s, and the work-horse ends without it")

    former = signal.signal(signal.SIGALRM, late)
    with contextlib.suppress(Exception):
        try:
            signal.setitimer(signal.ITIMER_REAL, seconds, seconds)
            work()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, former)


def _end_with_agent(pipe: int, mark: str) -> None:
    def watch() -> None:
        while os.read(pipe, 1):
            pass
        while True:
            end_tree(os.getpid(), mark)

    threading.Thread(target=watch, name="agent", daemon=True).start()


def _first_line(pipe: int) -> dict[str, Any]:
    """The agent's first line, read byte by byte: the rest of the pipe only tells the agent's end."""
    line = b""
    while not line.endswith(b"\n"):
        line += os.read(pipe, 1) or b"\n"
    said: dict[str, Any] = json.loads(line)
    return said


def main() -> None:
    """Work for the agent at the other end of stdin until it ends; the arguments are the queue and the mark."""
    _, queue, mark = sys.argv
    pipe = os.dup(0)
    with open(os.devnull, "rb") as nothing:
        # The handlers' stdin is empty.
        os.dup2(nothing.fileno(), 0)
    said = _first_line(pipe)
    if "pipe" in said:
        os.set_inheritable(said["pipe"][0], False)
    os.environ[MARK] = mark
    faulthandler.enable()
    settle_in(said)
    write_lines()
    _end_with_agent(pipe, mark)
    Order.said, Horses.mark = said, mark
    url = said["url"]
    if "file" in said:
        url = URLInFile(url)
        url.file = Path(said["file"])
    client = blocking_client(url, patient=True)
    queues = [Queue(queue, connection=client, serializer="json", job_class=Order)]
    Horses(queues, mark, connection=client, serializer="json", job_class=Order).work(logging_level="WARNING")


if __name__ == "__main__":
    # As agents from before an upgrade of the package start it.
    main()
