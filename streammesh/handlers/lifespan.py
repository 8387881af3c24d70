"""Lifespans: resources, such as connection pools, that an agent opens at startup and injects into handlers."""

from __future__ import annotations

import asyncio
import inspect
import typing
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial, wraps
from types import FunctionType
from typing import TYPE_CHECKING, Any

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import annotation_of, injected
from streammesh.errors import ConfigError
from streammesh.handlers.handler import Handler
from streammesh.runtime.protected_tasks import unlisted
from streammesh.serialization.scalar_builders import KINDS
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import Unbuildable
from streammesh.text.printable import logger

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


_log = logger("streammesh.agent")

#: A warning is logged when a lifespan takes this long to open.
SLOW_STARTUP_S = 10.0


@dataclass(frozen=True, slots=True, eq=False)
class Lifespan:
    """A function declared with `Agent.lifespan`. ``gives`` is the type that it yields, or None if unannotated."""

    function: Callable[..., AsyncIterator[Any]]
    gives: Any
    #: The name of the agent that declared it.
    agent: str

    @staticmethod
    def make(function: Any, agent: str) -> Lifespan:
        """Validate and wrap a lifespan function. Raises ConfigError."""
        name = getattr(function, "__name__", repr(function))
        if getattr(function, "__globals__", {}).get("__name__") == "contextlib":
            # Accept functions decorated with @asynccontextmanager, as other frameworks require.
            function = function.__wrapped__
        if not inspect.isasyncgenfunction(function):
            raise ConfigError(f"lifespan {name}: expected an async def with one yield, such as `yield pool`")
        written = annotation_of(function, signature_of(function).return_annotation)
        args = typing.get_args(written)
        return Lifespan(function, args[0] if args and args[0] is not type(None) else None, agent)

    def arguments(self, earlier: Resources, mesh: Mesh) -> Callable[..., AsyncIterator[Any]]:
        """Bind the mesh and the resources of earlier lifespans to the function. Raises ConfigError."""
        given, where = {}, f"lifespan {getattr(self.function, '__name__', self.function)}"
        for parameter in signature_of(self.function).parameters.values():
            kind = annotation_of(self.function, parameter.annotation)
            if parameter.default is injected or (
                isinstance(kind, type) and kind not in (parameter.empty, Any) and not _is_instance(mesh, kind)
            ):
                try:
                    given[parameter.name] = earlier.of(kind, self, where)
                except LookupError:
                    if kind in (Any, parameter.empty):
                        raise _missing(where, parameter.name, kind) from None
                    raise ConfigError(
                        f"{where} needs {parameter.name} (a {getattr(kind, '__name__', kind)}), which no earlier "
                        "@agent.lifespan yields; declare the lifespan that yields the resource first"
                    ) from None
            else:
                given[parameter.name] = mesh
        return partial(self.function, **given)


def given_by(lifespans: Iterable[Lifespan]) -> list[Any]:
    """Return the types that are injected by annotation alone, without the `injected` default.

    JSON types such as ``dict[str, Any]`` are excluded, because such parameters are payload fields.
    """
    return [lifespan.gives for lifespan in lifespans if lifespan.gives is not None and not _is_json(lifespan.gives)]


def _is_json(kind: Any) -> bool:
    if (typing.get_origin(kind) or kind) not in (*KINDS, Any):
        return False
    try:
        shape_of(kind)
    except Unbuildable:
        return False
    return True


#: The lifespans that may serve a declaration: tiers, nearest first, each with the own lifespans of one or more agents.
SearchOrder = Sequence[Sequence[Sequence[Lifespan]]]


class Resources:
    """The values yielded by a running agent's lifespans. Each declaration gets those of its nearest agent.

    ``search_order`` takes a declaration, such as a handler, a workflow, a lifespan or a middleware function.
    """

    def __init__(self, search_order: Callable[[object], SearchOrder] = lambda _: ()) -> None:
        self._search_order = search_order
        self.values: dict[Lifespan, Any] = {}

    def of(self, kind: Any, declaration: object, where: str) -> Any:
        """Return the resource for a parameter of type ``kind``. Raises LookupError, or ConfigError if several fit."""
        for tier in self._search_order(declaration):
            found = [lifespan for own in tier if (lifespan := self._match(own, kind))]
            if not found:
                continue
            first, *others = [lifespan for lifespan in found if lifespan.gives == kind] or found
            for other in others:
                if other.function != first.function and self.values[other] is not self.values[first]:
                    raise ConfigError(
                        f"{where} needs a {getattr(kind, '__name__', kind)}, but the agents {first.agent!r} and "
                        f"{other.agent!r} each have one, and neither is nearer; let its agent include the right one, "
                        "or yield a different class from each lifespan"
                    )
            return self.values[first]
        raise LookupError(kind)

    def _match(self, lifespans: Sequence[Lifespan], kind: Any) -> Lifespan | None:
        """Return the open lifespan that is annotated as ``kind``, or else the first that has yielded an instance."""
        for lifespan in lifespans:
            if lifespan.gives == kind and lifespan in self.values:
                return lifespan
        return next((item for item in lifespans if item in self.values and _is_instance(self.values[item], kind)), None)

    def arguments(self, handler: Handler) -> Mapping[str, Any]:
        """Return the resources that a handler takes, by parameter name. Raises ConfigError."""
        return self._bind(handler.takes.injected, handler, f"capability {handler.capability!r}")

    def inject(self, function: Callable[..., Any], workflow: object = None) -> Callable[..., Any]:
        """Bind resources to the parameters that default to `injected`. A step gets those of its ``workflow``.

        Raises ConfigError if a resource is missing.
        """
        if _has_no_defaults(function):
            return function
        try:
            parameters = signature_of(function).parameters.values()
        except (TypeError, ValueError):
            # C functions may have no signature.
            return function
        wanted = [
            (parameter.name, annotation_of(function, parameter.annotation))
            for parameter in parameters
            if parameter.default is injected
        ]
        if not wanted:
            return function
        where = f"{getattr(function, '__qualname__', function)}"
        return wraps(function)(partial(function, **self._bind(wanted, workflow or function, where)))

    def _bind(self, wanted: Iterable[tuple[str, Any]], declaration: object, where: str) -> dict[str, Any]:
        bound = {}
        for name, kind in wanted:
            try:
                bound[name] = self.of(kind, declaration, where)
            except LookupError:
                raise _missing(where, name, kind) from None
        return bound

    def check(self, handlers: Iterable[Handler]) -> None:
        """Raise ConfigError if a handler needs a resource that no lifespan yielded, or that several did."""
        for handler in handlers:
            self.arguments(handler)


def _is_instance(value: Any, kind: Any) -> bool:
    """Work like `isinstance`, but also check protocols that are not runtime-checkable."""
    if getattr(kind, "_is_protocol", False):
        # Use a subclass so that the user's protocol is not modified.
        kind = typing.runtime_checkable(type(kind.__name__, (kind, typing.Protocol), {}))
    return isinstance(kind, type) and kind is not Any and isinstance(value, kind)


def _has_no_defaults(function: Callable[..., Any]) -> bool:
    """Detect plain functions without defaults, so that most steps skip the slow signature inspection."""
    return (
        type(function) is FunctionType
        and function.__defaults__ is None
        and function.__kwdefaults__ is None
        and not hasattr(function, "__wrapped__")
    )


def _missing(where: str, name: str, kind: Any) -> ConfigError:
    if kind in (Any, inspect.Parameter.empty):
        return ConfigError(
            f"{where} needs {name}, whose type is unknown; annotate it with the class that a lifespan yields, "
            "and import that class at run time, not only under TYPE_CHECKING"
        )
    return ConfigError(f"{where} needs {name} (a {getattr(kind, '__name__', kind)}), which no @agent.lifespan yields")


class StoppedOpening(Exception):
    """The agent was stopped while a lifespan was opening."""


@asynccontextmanager
async def opened(
    lifespans: Sequence[Lifespan], resources: Resources, mesh: Mesh, stopping: asyncio.Event, grace: float
) -> AsyncIterator[None]:
    """Open the lifespans in order into ``resources``, and close them in reverse order, even after an error.

    If ``stopping`` is set during startup, the opening lifespan is cancelled and StoppedOpening is raised. Closing is
    limited to ``grace`` seconds in total, with a minimum of one second.
    """
    stack = AsyncExitStack()
    cause: BaseException | None = None
    try:
        async with _cancel_on_stop(stopping):
            for lifespan in lifespans:
                function = lifespan.arguments(resources, mesh)
                with _warn_if_slow(getattr(lifespan.function, "__name__", repr(lifespan.function))):
                    resources.values[lifespan] = await stack.enter_async_context(asynccontextmanager(function)())
        yield
    except BaseException as error:
        cause = error
        raise
    finally:
        scope = asyncio.timeout(max(1.0, grace))
        try:
            async with scope:
                await stack.__aexit__(type(cause) if cause else None, cause, cause.__traceback__ if cause else None)
        except TimeoutError:
            if not scope.expired():
                raise
            _log.error("a lifespan did not close within %.1f s and was abandoned", max(1.0, grace))


@contextmanager
def _warn_if_slow(name: str) -> Iterator[None]:
    """Warn about a slow lifespan. The agent is not registered yet, so the log is the only sign of it."""
    message = "the agent has not started yet: its lifespan %s has been opening for %.0f s"
    waiting = asyncio.get_running_loop().call_later(SLOW_STARTUP_S, _log.warning, message, name, SLOW_STARTUP_S)
    try:
        yield
    finally:
        waiting.cancel()


@asynccontextmanager
async def _cancel_on_stop(stopping: asyncio.Event) -> AsyncIterator[None]:
    """Cancel the block and raise StoppedOpening when ``stopping`` is set."""
    task, stopped = asyncio.current_task(), False
    assert task is not None

    async def watch() -> None:
        nonlocal stopped
        await stopping.wait()
        stopped = task.cancel()

    watching = unlisted(watch())
    try:
        yield
    except asyncio.CancelledError:
        if not stopped or task.uncancel():
            raise
        raise StoppedOpening from None
    finally:
        watching.cancel()
