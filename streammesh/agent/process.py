"""An agent as the program of its process: the signals that drain it, its event loop, and its end."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from streammesh.errors import ConfigError
from streammesh.handlers.handler import declaring
from streammesh.runs.engine.cpython.thread_interrupt import WAKE, waking
from streammesh.runtime import forced_exit
from streammesh.runtime.host_exit import patched_by_gevent
from streammesh.runtime.protected_tasks import unlisted
from streammesh.runtime.to_thread_executor import LoopThreads
from streammesh.runtime.user_forks import reset_in_forks
from streammesh.wire.printable import logger

#: These signals drain the agent.
DRAINING = (signal.SIGTERM, signal.SIGINT)
#: Files that an agent keeps for its own end; and the seconds without a free file or thread after which it ends.
SPARE, PATIENCE = 32, 3
#: Seconds in which another signal is the first one again: systemd and the terminal send theirs to all processes, and a
#: parent, such as that of `--processes`, passes its own on as well.
ECHO = 0.5

_log = logger("streammesh.agent")


class AgentProcess:
    """The process of the agent ``name``, which does ``work`` until it ends or ``stop`` was called.

    ``serving`` says whether the work has begun to serve; before, a signal cancels it. ``grace`` and ``lease`` are the
    agent's, in seconds.
    """

    def __init__(
        self,
        name: str,
        grace: float,
        lease: float,
        work: Callable[[], Coroutine[Any, Any, None]],
        serving: Callable[[], bool],
        stop: Callable[[], None],
    ) -> None:
        if asyncio._get_running_loop() is not None:
            raise ConfigError(
                "an event loop runs here already (as in a notebook); in it write: async with Mesh.connect(…) as mesh: "
                "await agent.serve(mesh)"
            )
        if threading.current_thread() is not threading.main_thread():
            raise ConfigError(
                "agent.run() takes the signals of the process, which only its main thread can; in another thread run, "
                "with asyncio.run(…): async with Mesh.connect(…) as mesh: await agent.serve(mesh)"
            )
        self._name = name
        self._grace = grace
        self._lease = lease
        self._work = work
        self._serving = serving
        self._stop = stop
        #: Ends the thread that watches a drain, once there is one.
        self._end_watch: Callable[[], None] = lambda: None
        _open_standard_files()
        #: Files that are closed when a handler has taken all others, so that the agent can hand back its work.
        self._spare = [os.open(os.devnull, os.O_RDONLY) for _ in range(SPARE)]
        self._exhausted = 0
        self._before = forced_exit.non_daemon_workers()
        self._loop = _loop(name)
        self._loop.set_default_executor(LoopThreads())
        self._caught, self._caught_at, self._drained = 0, 0.0, False
        self._running: asyncio.Task[None] | None = None

    def run(self) -> int:
        """Do the work. Returns the exit code: 0 when it ended by itself, 130 or 143 after a signal."""
        loop = self._loop
        former = {number: signal.getsignal(number) for number in DRAINING}
        for number in DRAINING:
            # Python may raise an exception for a workflow in the second handler, before its first line: then the loop
            # calls the first one.
            with contextlib.suppress(NotImplementedError):
                loop.add_signal_handler(number, self._on_wakeup, number)
            signal.signal(number, self._on_signal)
        if (wakeup := signal.set_wakeup_fd(-1)) != -1:
            signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        if WAKE is not None and signal.getsignal(WAKE) is signal.SIG_DFL:
            former[WAKE] = signal.signal(WAKE, waking)
        left: list[asyncio.Task[Any]] = []
        free = forced_exit.watch_gil(forced_exit.gil_timeout(self._lease))
        moving = forced_exit.watch_loop(loop, forced_exit.loop_timeout(self._lease))
        # Modules live as long as the process: the collector need not stop all work, for 30 ms and more, to see that.
        gc.freeze()
        try:
            over = False
            while not over:
                # It may be cancelled before its first line.
                with contextlib.suppress(asyncio.CancelledError):
                    over = forced_exit.run_until_done(loop, self._main())
                over = over or (self._running is not None and self._running.cancelled())
        finally:
            moving()
            left = forced_exit.close_loop(loop)
            for number in DRAINING:
                # The loop has taken them back.
                signal.signal(number, self._on_signal)
            self._end_watch()
            free()
            self._free_files()
            gc.unfreeze()
            forced_exit.end_with(forced_exit.code_of(sys.exc_info()[1], self._code), self._grace, self._before, left)
            for number, handler in former.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
        if self._code == forced_exit.LOOP_BLOCKED_EXIT_CODE:
            # Few scripts look at the code that `run` returns, and a supervisor has to start this one anew.
            raise SystemExit(self._code)
        return self._code

    @property
    def _code(self) -> int:
        if self._caught:
            return 128 + self._caught
        return forced_exit.LOOP_BLOCKED_EXIT_CODE if self._exhausted >= PATIENCE else 0

    async def _main(self) -> bool:
        """Begin the work, and wait for its end. Handlers can find this task, as the first one of a loop, and may cancel
        it and wait for it: then it ends with False, and another one takes its place."""
        if self._running is None:
            self._running = unlisted(self._work())
            if self._caught:
                self._running.cancel()
        work = self._running
        while not work.done():
            try:
                await asyncio.wait({work}, timeout=1.0)
            except asyncio.CancelledError:
                return False
            self._keep_signals()
            self._look_around()
        if not (self._caught and work.cancelled()):
            work.result()
        return True

    def _keep_signals(self) -> None:
        """A handler may have set signal handlers of its own: then nobody could drain this agent any more."""
        for number in DRAINING:
            if signal.getsignal(number) != self._on_signal:
                signal.signal(number, self._on_signal)
                _log.warning(
                    "agent=%s something in this process took over %s, which drains the agent; it drains it again",
                    self._name,
                    signal.Signals(number).name,
                )

    def _look_around(self) -> None:
        """Drain where handlers have taken all files or threads of this process for some seconds: it would hold what it
        claims. Its supervisor starts a fresh one."""
        if self._exhausted >= PATIENCE:
            return
        try:
            os.close(os.dup(0))
            threading.Thread(target=int, daemon=True).start()
            self._exhausted = 0
        except (OSError, RuntimeError):
            self._exhausted += 1
        if self._exhausted == PATIENCE:
            self._free_files()
            _log.critical(
                "agent=%s this process has as many files or threads as it may (ulimit -n, -u), and something in it "
                "does not close them: it drains, and ends with the code %d",
                self._name,
                forced_exit.LOOP_BLOCKED_EXIT_CODE,
            )
            self._drain()

    def _free_files(self) -> None:
        while self._spare:
            os.close(self._spare.pop())

    def _on_wakeup(self, number: int) -> None:
        """On the loop, after a signal: drains where `_on_signal` did not come so far."""
        if not self._caught:
            self._on_signal(number, None)
        elif not self._drained:
            self._drain()

    def _on_signal(self, number: int, _: Any) -> None:
        if self._caught:
            if time.monotonic() - self._caught_at < ECHO:
                return
            said = "agent=%s second signal: stopping at once, leases run out by themselves"
            # Not in this thread: the interrupted code may hold a lock of the log.
            teller = threading.Thread(target=_log.warning, args=(said, self._name), daemon=True)
            with contextlib.suppress(RuntimeError):
                teller.start()
                teller.join(0.5)
            os._exit(128 + number)
        else:
            self._caught_at, self._caught = time.monotonic(), number
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._drain)
            self._end_watch = forced_exit.watch_drain(self._loop, self._grace, 128 + number)

    def _drain(self) -> None:
        self._drained = True
        # A handler may have set a factory of tasks that raises, and the end takes tasks.
        self._loop.set_task_factory(None)
        if not self._serving() and self._running is not None:
            self._running.cancel()
        self._stop()


reset_in_forks(AgentProcess._on_signal)


def _open_standard_files() -> None:
    """Open the files 0, 1 and 2 where the program was started without them, as a daemon may be: else a connection gets
    such a number, and the output of child processes goes into it."""
    while (number := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(number, True)
    os.close(number)


def _loop(name: str) -> asyncio.AbstractEventLoop:
    """The loop of the agent ``name``: uvloop's where it is installed, else asyncio's. While it runs, no handler can
    take over the signals that drain the agent: a signal that comes then would be lost."""
    if sys.platform == "win32":
        return asyncio.new_event_loop()
    try:
        from uvloop import Loop as Kind
    except ImportError:
        Kind = asyncio.SelectorEventLoop  # type: ignore[misc, assignment]
    if patched_by_gevent("threading"):
        # uvloop does not find the main thread then.
        Kind = asyncio.SelectorEventLoop  # type: ignore[misc, assignment]
        _log.warning(
            "agent=%s gevent has patched the threads: a handler that computes holds up all others, and the heartbeat; "
            "call monkey.patch_all() in the web server alone, not in a module that the agent imports",
            name,
        )

    class Loop(Kind):  # type: ignore[misc, valid-type, unused-ignore]
        #: By `forced_exit.run_until_done`: it needs nothing of `host_loop`.
        outlives_exits = True

        def add_signal_handler(  # type: ignore[override, unused-ignore]
            self, sig: int, callback: Any, *args: Any
        ) -> None:
            if sig not in DRAINING or not self.is_running():
                super().add_signal_handler(sig, callback, *args)
            else:
                _log.warning(
                    "agent=%s something in this process wants to handle %s, which drains the agent; it goes on to do "
                    "that",
                    name,
                    signal.Signals(sig).name,
                )

        def remove_signal_handler(self, sig: int) -> bool:
            return (sig not in DRAINING or not self.is_running()) and super().remove_signal_handler(sig)

    return Loop()


def check_start(name: str, ready_file: Path | str | None) -> Path | None:
    """The ready file as a path. Raises ConfigError where the script of the agent ``name`` is only loaded, for one of
    its functions, and where that file cannot be written."""
    if declaring.get() is not None:
        raise ConfigError(
            f"agent {name!r} is started by its module while that is only loaded, for --app or for a worker process; "
            'write the start under if __name__ == "__main__":'
        )
    if not isinstance(ready_file, str | os.PathLike | None):
        raise ConfigError(f"ready_file={ready_file!r:.80} is not usable: expected the path of a file")
    path = None if ready_file is None else Path(ready_file)
    if path is not None and not path.parent.is_dir():
        raise ConfigError(f"the ready file {path} cannot be written: there is no folder {path.parent}; make it first")
    return path
