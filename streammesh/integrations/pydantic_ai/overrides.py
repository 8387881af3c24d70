"""Lets a test's ``agent.override(…)`` reach a worker that is already running in the test's process."""

from __future__ import annotations

from contextvars import ContextVar, Token
from typing import Any

from streammesh import current_run
from streammesh.integrations.pydantic_ai.private_api import override_variables
from streammesh.integrations.under_test import in_test_worker


def share_overrides_with_test_workers(agent: Any) -> None:
    """Without this, a worker sees only the overrides that were active when it started, and calls the real model."""
    for name, variable in override_variables(agent).items():
        setattr(agent, name, _SharedVariable(variable))


class _SharedVariable:
    """A context variable. Only the workers of the testing tools also see the value that was set last outside them."""

    def __init__(self, variable: ContextVar[Any]) -> None:
        self._variable = variable
        self._default = variable.get()
        #: The active values that were set outside test workers, by the ID of their token.
        self._outside: dict[int, Any] = {}

    def get(self) -> Any:
        value = self._variable.get()
        if in_test_worker.get() and (outside := [*self._outside.values()]):
            return outside[-1] if any(value is inherited for inherited in (self._default, *outside)) else value
        return value

    def set(self, value: Any) -> Token[Any]:
        token = self._variable.set(value)
        if not in_test_worker.get() and current_run() is None:
            self._outside[id(token)] = value
        return token

    def reset(self, token: Token[Any]) -> None:
        self._outside.pop(id(token), None)
        self._variable.reset(token)
