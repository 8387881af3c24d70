"""Declares capabilities and workflows whose code is elsewhere, so that callers have their types without importing it.

    @remote_capability("summarize")
    def summarize(text: str, sentences: int = 3) -> str:
        raise NotImplementedError

    digest = await mesh.call(summarize, text="…")

`streammesh stubs` writes a module of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, Protocol, TypeVar, cast

from streammesh.declarations.declaration_checks import check_function
from streammesh.declarations.declared import Declaration, RemoteFunction, declare
from streammesh.declarations.signature import Arguments
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import whole

P = ParamSpec("P")
R = TypeVar("R")


class RemoteDecorator(Protocol):
    """The decorator of `remote_capability` and `remote_workflow`: it declares a function that has types and no code."""

    def __call__(self, function: Callable[P, R], /) -> RemoteFunction[P, R]: ...


def remote_capability(name: str) -> RemoteDecorator:
    """Declare the parameters and the result of a capability that other code offers. The function is never called: every
    call of a client or a run takes it in place of the name. Raises ConfigError.
    """
    return _remote("capability", check_name(name, "capability"), 1)


def remote_workflow(name: str, *, version: int = 1) -> RemoteDecorator:
    """As `remote_capability`, for a workflow in one version; its Run is left out."""
    return _remote("workflow", check_name(name, "workflow"), whole(version, "version", least=1))


def _remote(kind: str, name: str, version: int) -> RemoteDecorator:
    def declared(function: Callable[P, R]) -> RemoteFunction[P, R]:
        where = f"remote {kind} {name!r}"
        check_function(where, function)
        made = Declaration(kind, name, version, function, Arguments.of(where, function))
        return cast("RemoteFunction[P, R]", declare(function, made))

    return declared
