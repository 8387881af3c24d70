"""Opens a pool or an HTTP client before an agent works, and closes it afterwards. Handlers get it by annotation."""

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
from streammesh.wire.printable import logger

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


_log = logger("streammesh.agent")

#: Seconds that a lifespan may take to open before the log says so.
SLOW = 10.0


@dataclass(frozen=True, slots=True)
class Lifespan:
    """A function declared with `Agent.lifespan`; ``gives`` is the type that it yields, None where it does not say."""

    function: Callable[..., AsyncIterator[Any]]
    gives: Any

    @staticmethod
    def make(function: Any) -> Lifespan:
        """Raises ConfigError."""
        name = getattr(function, "__name__", repr(function))
        if getattr(function, "__globals__", {}).get("__name__") == "contextlib":
            # It was declared over @asynccontextmanager, as other frameworks want it.
            function = function.__wrapped__
        if not inspect.isasyncgenfunction(function):
            raise ConfigError(f"lifespan {name}: expected an async def with one yield, as in: yield pool")
        written = annotation_of(function, signature_of(function).return_annotation)
        args = typing.get_args(written)
        return Lifespan(function, args[0] if args and args[0] is not type(None) else None)

    def arguments(self, earlier: Resources, mesh: Mesh) -> Callable[..., AsyncIterator[Any]]:
        """The function with its arguments: the mesh, and what lifespans before it have yielded. Raises ConfigError."""
        given = {}
        for one in signature_of(self.function).parameters.values():
            kind = annotation_of(self.function, one.annotation)
            if one.default is injected or (
                isinstance(kind, type) and kind not in (one.empty, Any) and not _is(mesh, kind)
            ):
                try:
                    given[one.name] = earlier.of(kind)
                except LookupError:
                    where = f"lifespan {getattr(self.function, '__name__', self.function)}"
                    raise ConfigError(f"{_missing(where, {one.name: kind})} before it") from None
            else:
                given[one.name] = mesh
        return partial(self.function, **given)


def given_by(lifespans: Iterable[Lifespan]) -> list[Any]:
    """The types that handlers get from them without the default `injected`. A parameter that is annotated with a type
    of JSON, such as ``dict[str, Any]``, is a field of the payload."""
    return [one.gives for one in lifespans if one.gives is not None and not _is_json(one.gives)]


def _is_json(kind: Any) -> bool:
    if (typing.get_origin(kind) or kind) not in (*KINDS, Any):
        return False
    try:
        shape_of(kind)
    except Unbuildable:
        return False
    return True


class Resources:
    """All that the lifespans of a running agent have yielded, by type."""

    def __init__(self, found: Sequence[tuple[Any, Any]] = ()) -> None:
        self._found = found

    def of(self, kind: Any) -> Any:
        """The one that is annotated as ``kind``, or is an instance of it. Raises LookupError."""
        for gives, value in self._found:
            if gives == kind:
                return value
        for _, value in self._found:
            if _is(value, kind):
                return value
        raise LookupError(kind)

    def arguments(self, handler: Handler) -> Mapping[str, Any]:
        """Those that a handler takes."""
        return {name: self.of(kind) for name, kind in handler.takes.injected}

    def filled(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """``function`` with the parameters given whose default is `injected`. Raises ConfigError where no lifespan
        yields such a thing."""
        if _wants_nothing(function):
            return function
        try:
            parameters = signature_of(function).parameters.values()
        except (TypeError, ValueError):
            # Such as a function written in C.
            return function
        wanted = {one.name: annotation_of(function, one.annotation) for one in parameters if one.default is injected}
        if not wanted:
            return function
        try:
            return wraps(function)(partial(function, **{name: self.of(kind) for name, kind in wanted.items()}))
        except LookupError:
            raise _missing(f"{getattr(function, '__qualname__', function)}", wanted) from None

    def check(self, handlers: Iterable[Handler]) -> None:
        """Raise ConfigError where a handler takes something that no lifespan has yielded."""
        for handler in handlers:
            for name, kind in handler.takes.injected:
                try:
                    self.of(kind)
                except LookupError:
                    raise _missing(f"capability {handler.capability!r}", {name: kind}) from None


def _is(value: Any, kind: Any) -> bool:
    """Whether a value is an instance of ``kind``; of a Protocol: whether it has all that this names."""
    if getattr(kind, "_is_protocol", False):
        # A class of our own: only that can be asked, and the user's stays as it is.
        kind = typing.runtime_checkable(type(kind.__name__, (kind, typing.Protocol), {}))
    return isinstance(kind, type) and kind is not Any and isinstance(value, kind)


def _wants_nothing(function: Callable[..., Any]) -> bool:
    """Whether it is a plain function without defaults: most steps are, and signatures are slow."""
    return (
        type(function) is FunctionType
        and function.__defaults__ is None
        and function.__kwdefaults__ is None
        and not hasattr(function, "__wrapped__")
    )


def _missing(where: str, wanted: Mapping[str, Any]) -> ConfigError:
    if unknown := [name for name, kind in wanted.items() if kind in (Any, inspect.Parameter.empty)]:
        return ConfigError(
            f"{where} wants {unknown[0]}, whose type is not known: annotate it with the class that a lifespan "
            "yields, and import that class at run time, not for type checkers alone"
        )
    listed = ", ".join(f"{name} (a {getattr(kind, '__name__', kind)})" for name, kind in wanted.items())
    return ConfigError(f"{where} wants {listed}, which no @agent.lifespan yields")


class StoppedOpening(Exception):
    """The agent was stopped while a lifespan opened."""


@asynccontextmanager
async def opened(
    lifespans: Sequence[Lifespan], mesh: Mesh, stopping: asyncio.Event, grace: float
) -> AsyncIterator[Resources]:
    """Open them in order; they are closed in reverse, also after an error.

    One that is still opening when ``stopping`` is set is cancelled (StoppedOpening); all have ``grace`` seconds to
    close, one at least.
    """
    found: list[tuple[Any, Any]] = []
    stack = AsyncExitStack()
    cause: BaseException | None = None
    try:
        async with _until(stopping):
            for one in lifespans:
                function = one.arguments(Resources(found), mesh)
                with _told_when_slow(getattr(one.function, "__name__", repr(one.function))):
                    found.append((one.gives, await stack.enter_async_context(asynccontextmanager(function)())))
        yield Resources(found)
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
            _log.error("a lifespan did not close within %.1f s, and is left as it is", max(1.0, grace))


@contextmanager
def _told_when_slow(name: str) -> Iterator[None]:
    """Log that the agent waits for a lifespan: nobody else sees that it is there."""
    said = "the agent does not work yet: its lifespan %s has been opening for %.0f s"
    waiting = asyncio.get_running_loop().call_later(SLOW, _log.warning, said, name, SLOW)
    try:
        yield
    finally:
        waiting.cancel()


@asynccontextmanager
async def _until(stopping: asyncio.Event) -> AsyncIterator[None]:
    """Cancel the block, as StoppedOpening, when ``stopping`` is set."""
    me, stopped = asyncio.current_task(), False
    assert me is not None

    async def watch() -> None:
        nonlocal stopped
        await stopping.wait()
        stopped = me.cancel()

    watching = unlisted(watch())
    try:
        yield
    except asyncio.CancelledError:
        if not stopped or me.uncancel():
            raise
        raise StoppedOpening from None
    finally:
        watching.cancel()
