"""Gives the errors of the sync client blocking handles."""

from __future__ import annotations

from typing import Any, TypeVar

from streammesh.errors import Unconfirmed
from streammesh.runs.handle import RunHandle as AsyncRunHandle
from streammesh.sync.handles import RunHandle, Task
from streammesh.sync.portal import Portal
from streammesh.tasks.handle import Task as AsyncTask

_Value = TypeVar("_Value")


def with_blocking_handles(portal: Portal, value: _Value) -> _Value:
    """Return ``value``. If it is an error with async handles, replace them first."""
    if isinstance(value, Unconfirmed):
        value.task = _blocking(portal, value.task)
    return value


def _blocking(portal: Portal, value: Any) -> Any:
    if isinstance(value, list):
        return [_blocking(portal, item) for item in value]
    if isinstance(value, AsyncTask):
        return Task(portal, value)
    return RunHandle(portal, value) if isinstance(value, AsyncRunHandle) else value
