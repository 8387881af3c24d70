"""Evaluates a tenacity retry policy once per failure."""

from __future__ import annotations

import inspect
from datetime import timedelta
from typing import Any, Literal

import tenacity

#: The backoff for `retries=`: exponential with jitter, up to 60 seconds.
DEFAULT_WAIT = tenacity.wait_random_exponential(multiplier=1.0, max=60.0)


#: The exception attribute that holds the result of `next_delay` when a worker process has already evaluated it.
JUDGED = "streammesh_wait"


def next_delay(
    policy: tenacity.BaseRetrying | None, error: BaseException, failures: int, elapsed: float
) -> float | Literal["failed", "attempts"]:
    """Return the seconds until the next attempt, or the reason why there is none.

    The reason is 'failed' if the policy does not retry ``error``, and 'attempts' if retries are exhausted. ``elapsed``
    is the time in seconds since the first attempt started. This function never sleeps.
    """
    decided: float | Literal["failed", "attempts"] | None = vars(error).get(JUDGED)
    if decided is not None:
        return decided
    if policy is None:
        return "failed"
    state = tenacity.RetryCallState(retry_object=policy, fn=None, args=(), kwargs={})
    state.attempt_number = failures + 1
    state.start_time = 0.0
    outcome = tenacity.Future(state.attempt_number)
    outcome.set_exception(error)
    state.outcome = outcome
    state.outcome_timestamp = elapsed
    # The task record has no total wait time. Overestimating makes a policy that uses it stop early, not never.
    state.idle_for = elapsed if failures else 0.0
    # TryAgain requests a retry regardless of the predicate.
    verdict: Any = isinstance(error, tenacity.TryAgain) or policy.retry(state)
    if inspect.isawaitable(verdict):
        if inspect.iscoroutine(verdict):
            verdict.close()
        raise TypeError("the predicate of the retry policy returned an awaitable; make the predicate a plain def")
    if not verdict:
        return "failed"
    delay: Any = policy.wait(state)
    wait = delay.total_seconds() if isinstance(delay, timedelta) else float(delay)
    # A Retry-After time may already have passed.
    state.upcoming_sleep = wait = 0.0 if wait < 0 else wait
    return "attempts" if policy.stop(state) else wait
