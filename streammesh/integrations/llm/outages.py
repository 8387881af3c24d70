"""Decides whether a failed model request is retried, and when. Errors are recognized by shape, for any provider."""

from __future__ import annotations

import random
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from itertools import product
from typing import Any

from streammesh.integrations.llm.retries import MAX_RETRY_DELAY_S, backoff

#: With the backoff, these retries take about nine minutes.
OUTAGE_RETRIES = 10
#: An exhausted quota has the status of a rate limit, and a misconfigured client reports a connection error.
_HOPELESS = re.compile(
    r"ModelQuotaExceededError|insufficient_quota|billing_hard_limit|credit_balance_exhausted|spend_limit_exceeded"
    r"|usage_limit_(exceeded|reached)|PerDayPer|UnsupportedProtocol|LocalProtocolError|CERTIFICATE_VERIFY_FAILED"
)
#: The classes and codes of errors without a status, such as those inside a stream.
_TRANSIENT = re.compile(
    r"ConnectionError|Timeout|NetworkError|RemoteProtocolError|Model(RateLimit|Unavailable|Server)Error"
    r"|'(overloaded_error|server_error|rate_limit_\w+)'"
)


def retry_decision(
    error: BaseException, number: int, retries: int | None = None, *, unknown_retries: int = 0
) -> dict[str, Any]:
    """Return the error data that tells `with_retries` what follows the failed attempt ``number``, counted from 0.

    Call it inside the step. ``retries`` is the application's own number, which replaces both default numbers.
    """
    transient = is_transient(error)
    if retries is None:
        retries = OUTAGE_RETRIES if transient else unknown_retries
    if transient is False or number >= retries:
        return {"again": False}
    parsed = [seconds for seconds in _attributes(error, "retry_after") if isinstance(seconds, int | float)]
    # A short Retry-After must not use up the attempts, and the runs that one outage has stopped must not stay in step.
    wait = max(*parsed, retry_after(_headers(error), time.time()), backoff(number) * random.uniform(1, 1.2))
    return {"again": True, "retry_after": min(MAX_RETRY_DELAY_S, wait), "attempt": f"{number + 1} of {retries + 1}"}


def is_transient(error: BaseException) -> bool | None:
    """Return True if waiting may help, False if it cannot, and None if the error does not tell."""
    if isinstance(error, BaseExceptionGroup):
        members = {is_transient(member) for member in error.exceptions}
        return True if True in members else None if None in members else False
    if (hint := _headers(error).get("x-should-retry", "").lower()) in ("true", "false"):
        return hint == "true"
    labels = repr([(type(cause).__mro__, getattr(cause, "body", None)) for cause in _causes(error)])
    if _HOPELESS.search(f"{labels} {[*map(str, _causes(error))]}"):
        return False
    for status in _attributes(error, "status_code", "code", "status", "HTTPStatusCode"):
        if isinstance(status, int) and 400 <= status < 600:
            return status in (408, 409, 429) or status >= 500
    # That attribute is LangChain's.
    return True if _TRANSIENT.search(labels) else next(_attributes(error, "is_retryable"), None)


def retry_after(headers: Mapping[str, str], now: float) -> float:
    """Return the seconds for which response headers ask to wait at the Unix time ``now``, or 0."""
    for name, unit in (("retry-after-ms", 0.001), ("retry-after", 1)):
        with suppress(KeyError, ValueError, OverflowError):
            date = parsedate_tz(headers[name])
            return max(0.0, mktime_tz(date) - now if date else float(headers[name]) * unit)
    return 0.0


def _causes(error: BaseException) -> list[BaseException]:
    """An error that was merely being handled says nothing about this one, so the context does not count."""
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    return causes


def _attributes(error: BaseException, *names: str) -> Iterator[Any]:
    """Yield the attributes of an error, its causes and their responses. The response of botocore is a dict."""
    for cause in _causes(error):
        response = getattr(cause, "response", None)
        fields = response.get("ResponseMetadata", {}) if isinstance(response, dict) else {}
        for holder, name in product((cause, response), names):
            if (value := getattr(holder, name, fields.get(name))) is not None:
                yield value


def _headers(error: BaseException) -> dict[str, str]:
    headers = next((found for found in _attributes(error, "headers") if isinstance(found, Mapping)), {})
    return {str(name).lower(): str(value) for name, value in headers.items()}
