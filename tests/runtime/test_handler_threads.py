"""The pool of daemon threads behaves like the standard pool that it replaces."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from streammesh.runtime.handler_threads import DaemonPool

pytestmark = pytest.mark.parametrize("kind", [DaemonPool, ThreadPoolExecutor])


def test_calls_run_concurrently_in_a_bounded_number_of_threads(kind):
    together = threading.Barrier(3, timeout=30)

    def meet():
        together.wait()
        return threading.current_thread()

    with kind(3, "pool") as pool:
        threads = {future.result(30) for future in [pool.submit(meet) for _ in range(30)]}
        assert isinstance(pool.submit(int, "x").exception(30), ValueError)
    assert [thread.is_alive() for thread in threads] == [False] * 3


def test_shutdown_cancels_only_the_waiting_calls(kind):
    pool, started, finish = kind(1, "pool"), threading.Event(), threading.Event()
    running, waiting = pool.submit(lambda: started.set() or finish.wait(30)), pool.submit(int)
    assert started.wait(30)
    pool.shutdown(wait=False, cancel_futures=True)
    finish.set()
    assert (running.result(30), waiting.cancelled()) == (True, True)
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(int)


def test_a_call_starts_threads_that_python_waits_for(kind):
    with kind(1, "pool") as pool:
        assert not pool.submit(threading.Thread).result(30).daemon


def test_the_threads_of_a_discarded_pool_exit(kind):
    thread = kind(1, "pool").submit(threading.current_thread).result(30)
    thread.join(30)
    assert not thread.is_alive()
