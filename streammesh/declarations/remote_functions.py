"""Typed stubs for capabilities and workflows, so that callers need not import their implementation.

    @remote_capability("summarize")
    def summarize(text: str, sentences: int = 3) -> str:
        raise NotImplementedError

    digest = await mesh.call(summarize, text="…")

`streammesh stubs` generates a module of these stubs.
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
    """The decorator that `remote_capability` and `remote_workflow` return."""

    def __call__(self, function: Callable[P, R], /) -> RemoteFunction[P, R]: ...


def remote_capability(name: str) -> RemoteDecorator:
    """Declare the parameter and result types of a capability that is implemented elsewhere.

    Pass the decorated function to a client or workflow call in place of the name. Its body is never run. Raises
    `ConfigError` if its signature is not supported.
    """
    return _remote("capability", check_name(name, "capability"), 1)


def remote_workflow(name: str, *, version: int = 1) -> RemoteDecorator:
    """Declare the types of one ``version`` of a workflow, like `remote_capability`. Omit the `Run` parameter."""
    return _remote("workflow", check_name(name, "workflow"), whole(version, "version", least=1))


def _remote(kind: str, name: str, version: int) -> RemoteDecorator:
    def declared(function: Callable[P, R]) -> RemoteFunction[P, R]:
        where = f"remote {kind} {name!r}"
        check_function(where, function)
        declaration = Declaration(kind, name, version, function, Arguments.of(where, function))
        return cast("RemoteFunction[P, R]", declare(function, declaration))

    return declared
