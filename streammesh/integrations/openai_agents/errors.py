"""Journals the SDK's errors, so that workflow code gets the same error live and in a replay."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import parsedate_tz
from typing import Any, cast

import agents
import httpx2
import openai

from streammesh import current_run
from streammesh.errors import ConfigError, StepFailed
from streammesh.integrations.llm.outages import retry_after

_SDK_ERRORS = ("MaxTurnsExceeded", "ModelBehaviorError", "ModelRefusalError", "ToolTimeoutError", "UserError")
#: The response headers that retry policies read. Others, such as cookies, stay out of the journal.
_ERROR_HEADERS = ("retry-after", "retry-after-ms", "x-request-id", "x-should-retry")


def unsupported(feature: str, fix: str = "call Runner.run in a task instead") -> ConfigError:
    """Return the error for a feature that cannot be journaled."""
    return ConfigError(f"run_agent does not support {feature}; {fix}")


@contextmanager
def original_errors() -> Iterator[None]:
    """Replace a step's failure by the SDK's error that it has recorded."""
    try:
        yield
    except StepFailed as failure:
        if "class" not in (failure.data or {}):
            raise
        raise _load_error(failure.data) from failure


def dump_error(error: BaseException) -> dict[str, Any] | None:
    """Return the JSON form of one of the SDK's errors, or None for any other error."""
    name = type(error).__name__
    if isinstance(error, openai.APIStatusError):
        headers = {header: value for header, value in error.response.headers.items() if header in _ERROR_HEADERS}
        return {
            "class": name,
            "message": error.message,
            "status": error.status_code,
            "headers": headers,
            "body": error.body,
        }
    if isinstance(error, openai.APIConnectionError):
        return {"class": name, "message": error.message, "timeout": isinstance(error, openai.APITimeoutError)}
    if name in _SDK_ERRORS and isinstance(error, agents.AgentsException):
        fields = {field: value for field, value in vars(error).items() if isinstance(value, str | int | float)}
        return {"class": name, "message": str(error), "fields": fields}
    return None


def _load_error(data: dict[str, Any]) -> Exception:
    """Rebuild an error from `dump_error`. The original request is not journaled, so the error gets an empty one."""
    request = httpx2.Request("POST", "")
    if "status" in data:
        found = vars(openai).get(data["class"])
        kind = found if isinstance(found, type) and issubclass(found, openai.APIStatusError) else openai.APIStatusError
        response = httpx2.Response(data["status"], headers=data["headers"], request=request)
        if parsedate_tz(date := response.headers.get("retry-after", "")) and (run := current_run()):
            # A retry policy would compare the date with the wall clock, and skip its recorded sleep in a replay.
            response.headers["retry-after"] = str(retry_after({"retry-after": date}, run.now().timestamp()))
        error: Exception = kind.__new__(kind)
        openai.APIStatusError.__init__(cast(Any, error), data["message"], response=response, body=data["body"])
        return error
    if "timeout" in data:
        if data["timeout"]:
            return openai.APITimeoutError(request)
        return openai.APIConnectionError(message=data["message"], request=request)
    kind = getattr(agents, data["class"])
    error = kind.__new__(kind)
    agents.AgentsException.__init__(cast(Any, error), data["message"])
    vars(error).update(data["fields"])
    return error
