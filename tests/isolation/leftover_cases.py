"""Handler cases that leave threads, subprocesses, files or signal handlers behind."""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import os
import resource
import signal
import subprocess
import sys
import threading
import time

from tests.isolation.expected_outcome import dead, deed

__all__: list[str] = []


@deed(dead("SystemExit"))
async def leaves_in_a_loop() -> None:
    await asyncio.sleep(0)
    sys.exit("no more")


@deed(dead(r"exit code 3.*os\._exit"))
def leaves_at_once() -> None:
    os._exit(3)


@deed(dead(r"exit code 0"))
def leaves_at_once_in_good_order() -> None:
    os._exit(0)


@deed("ok")
def leaves_its_output_redirected() -> str:
    """As code does that silences a native library."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in range(3):
        os.dup2(nothing, number)
    return "ok"


@deed("ok")
def leaves_its_output_closed() -> str:
    os.closerange(0, 3)
    return "ok"


@deed("ok")
def leaves_its_output_impatient() -> str:
    os.set_blocking(1, False)
    return "ok"


@deed("ok")
def leaves_an_alarm() -> str:
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    return "ok"


@deed("ok")
def leaves_other_timers() -> str:
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.001)
    signal.setitimer(signal.ITIMER_PROF, 0.001)
    faulthandler.dump_traceback_later(0.01, exit=True)
    return "ok"


@deed("ok")
def leaves_its_folder() -> str:
    os.chdir("/")
    return "ok"


@deed("ok", says="left behind RLIMIT_NOFILE changed; its process exits")
def leaves_few_files() -> str:
    resource.setrlimit(resource.RLIMIT_NOFILE, (5, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    return "ok"


@deed("ok", says="left behind many open files; its process exits")
def leaves_files_open() -> str:
    for _ in range(resource.getrlimit(resource.RLIMIT_NOFILE)[0]):
        try:
            os.open(os.devnull, os.O_RDONLY)
        except OSError:
            break
    return "ok"


@deed("ok", says="left behind the thread ender; its process exits")
def leaves_a_thread_that_ends_the_process() -> str:
    def end() -> None:
        time.sleep(0.3)
        os._exit(9)

    threading.Thread(target=end, name="ender").start()
    return "ok"


@deed("ok", says="left behind the handler of SIGUSR1 changed, the mask of signals changed; its process exits")
def leaves_signals_handled() -> str:
    signal.signal(signal.SIGUSR1, lambda *_: os._exit(9))
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
    return "ok"


@deed("ok", says="left behind the thread asyncio_0; its process exits")
async def leaves_a_thread_of_its_loop() -> str:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(time.sleep, 3600), 0.01)
    return "ok"


@deed("ok")
async def leaves_a_task_that_does_not_end() -> str:
    async def stay() -> None:
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.1)

    task = asyncio.create_task(stay())
    await asyncio.sleep(0)
    return "gone" if task.done() else "ok"


@deed("ok")
def leaves_a_thread() -> str:
    threading.Thread(target=time.sleep, args=(3600,), daemon=True).start()
    return "ok"


@deed("ok")
def leaves_a_program() -> str:
    subprocess.Popen(["sleep", "3600"])
    return "ok"


@deed("ok")
def leaves_a_fork() -> str:
    if os.fork() == 0:
        time.sleep(3600)
    return "ok"
