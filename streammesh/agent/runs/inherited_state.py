"""The state that workflow code inherits from its activation: context variables and process-wide settings."""

from __future__ import annotations

import asyncio
import sys
import warnings
from collections.abc import Sequence
from contextvars import ContextVar, copy_context
from operator import is_
from typing import Any
from uuid import UUID

from streammesh.runs.engine.cpython.asyncio_tasks import RunTask
from streammesh.runs.engine.outbox import OTEL_CONTEXT

_UNSET = object()
_IMMUTABLE = frozenset((type(None), bool, int, float, str, bytes, UUID))


def _may_be_modified(variable: ContextVar[Any], value: object) -> bool:
    """Return whether workflow code could have written to the object in a context variable."""
    if variable.name.startswith("streammesh_") or variable.name == OTEL_CONTEXT:
        return False
    return type(value) not in _IMMUTABLE


def _process_settings() -> tuple[object, ...]:
    return sys.stdout, sys.stderr, warnings.filters


class InheritedState:
    """A snapshot of the caller's state. Take it inside the middleware, before workflow code runs."""

    __slots__ = ("_context", "_settings")

    def __init__(self) -> None:
        self._context = copy_context()
        self._settings = _process_settings()

    def process_has_changed(self) -> bool:
        """Return whether code is inside a block such as `redirect_stdout`, which must not stay open during a park."""
        return not all(map(is_, self._settings, _process_settings()))

    def replace(self, former: InheritedState, tasks: Sequence[asyncio.Task[Any]], *, read_only: bool) -> bool:
        """Give this snapshot's context variables to tasks that inherited ``former``, as a replay would.

        Middleware sets new values for each activation, such as a database session. Return False, without changing
        anything, if the result could differ from a replay's. ``read_only`` is the agent's ``read_only_context``.
        """
        old, new = former._context, self._context
        # Each execution has a private decimal context, which it must keep.
        inherited = [variable for variable in {*old, *new} if variable.name != "decimal_context"]
        changed = [variable for variable in inherited if old.get(variable, _UNSET) is not new.get(variable, _UNSET)]
        # Only a replay repeats the workflow's writes, such as `sentry_sdk.set_user`, on the new objects.
        if not read_only and any(_may_be_modified(variable, new.get(variable)) for variable in changed):
            return False
        contexts = [task.context for task in tasks if isinstance(task, RunTask)]
        # A variable cannot be unset, and Python 3.11 hides the context of other tasks.
        if len(contexts) < len(tasks) or not all(variable in new for variable in changed):
            return False
        # A workflow that has overridden a variable would get the old value back when it resets the variable.
        if any(context.get(name, _UNSET) is not old.get(name, _UNSET) for context in contexts for name in changed):
            return False
        for context in contexts:
            for variable in changed:
                context.run(variable.set, new[variable])
        return True
