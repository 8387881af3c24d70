"""Whether a failed task is retried, and when: tenacity's arithmetic, asked once for each failure."""

from __future__ import annotations

import inspect
from datetime import timedelta
from typing import Any, Literal

import tenacity

#: The wait between attempts where a capability has `retries=` but no policy of its own: seconds, doubling, with jitter.
DEFAULT_WAIT = tenacity.wait_random_exponential(multiplier=1.0, max=60.0)


#: The attribute of an error from another process, where its retry policy was asked there: the answer of `next_delay`.
JUDGED = "streammesh_wait"


def next_delay(
    policy: tenacity.BaseRetrying | None, error: BaseException, failures: int, elapsed: float
) -> float | Literal["failed", "attempts"]:
    """Seconds until the next attempt after ``error``; or why there is none: 'failed' where the policy does not retry
    such an error, 'attempts' where all are used up.

    The arithmetic is tenacity's, asked once per failure with the counters of the record: nothing waits in this process.
    ``elapsed`` is seconds since its first attempt began.
    """
    judged: float | Literal["failed", "attempts"] | None = vars(error).get(JUDGED)
    if judged is not None:
        return judged
    if policy is None:
        return "failed"
    state = tenacity.RetryCallState(retry_object=policy, fn=None, args=(), kwargs={})
    state.attempt_number = failures + 1
    state.start_time = 0.0
    outcome = tenacity.Future(state.attempt_number)
    outcome.set_exception(error)
    state.outcome = outcome
    state.outcome_timestamp = elapsed
    # The record does not keep the sum of the waits. A policy that stops by it stops early, rather than never.
    state.idle_for = elapsed if failures else 0.0
    # That one asks for it, whatever the policy says.
    verdict: Any = isinstance(error, tenacity.TryAgain) or policy.retry(state)
    if inspect.isawaitable(verdict):
        if inspect.iscoroutine(verdict):
            verdict.close()
        raise TypeError("its predicate gave something to await; make it a plain def")
    if not verdict:
        return "failed"
    asked: Any = policy.wait(state)
    wait = asked.total_seconds() if isinstance(asked, timedelta) else float(asked)
    # A Retry-After may name a time that has passed.
    state.upcoming_sleep = wait = 0.0 if wait < 0 else wait
    return "attempts" if policy.stop(state) else wait
