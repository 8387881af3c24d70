"""Handlers that do many tasks in one call: bulk inserts, embeddings, requests that take a hundred items.

Each task is claimed, settled, retried and taken over by itself. For the agent the handler of such a capability is a
function of one task, made here: it puts the task into a batch, and waits for its place in the result.
"""

from __future__ import annotations

import asyncio
import collections.abc
import dataclasses
import inspect
import logging
import re
import typing
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from types import NoneType, UnionType
from typing import Any, Concatenate, Literal, ParamSpec, Protocol, TypeVar, overload

from streammesh.declarations.declaration_checks import check_function, is_async, signature_of
from streammesh.declarations.declared import DeclaredFunction
from streammesh.declarations.signature import annotation_of, injected
from streammesh.errors import ConfigError, MeshError
from streammesh.handlers.around import Work
from streammesh.handlers.context import TaskContext
from streammesh.handlers.results import Unfit, written_result
from streammesh.handlers.thread_hooks import call_with_hooks
from streammesh.runtime.call_timeout import CallTimeout
from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S, Raised, call_function
from streammesh.runtime.protected_tasks import cancel_once_started, listed, unlisted
from streammesh.runtime.task_control_exceptions import Refuse, Reject
from streammesh.serialization.annotations import hints_of, is_typed_dict, members, name_of
from streammesh.serialization.numpy_values import is_array
from streammesh.serialization.pydantic_models import describe_mismatch, fields_of
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch
from streammesh.wire import option_checks
from streammesh.wire.lineage import lineage

_log = logging.getLogger("streammesh.agent")

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")

#: The longest time, in seconds, for which a task waits for others.
LONGEST_WAIT = 60.0
#: The most tasks of one batch.
LARGEST = 10_000
#: The most keys for which an agent claims extra tasks to fill their batches.
MOST_KEYS = 256
#: Calls in threads that may go on after their time before the next ones keep their turns; and the most seconds for
#: which an agent then takes no tasks.
LEFT, DEAF = 1_000, 30.0
#: The parameter by which the function of one task gets its context: no field of a payload that somebody declares.
_CONTEXT = "__context"
_LISTS = (list, collections.abc.Sequence, collections.abc.Iterable, collections.abc.Collection)


class BatchDecorator(Protocol):
    """The decorator of `Agent.batch`. Callers give one payload, and get one result: ``mesh.call(embed, Text("…"))``."""

    # Callers never get the Reject that stands for a task: it is raised.
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], P], Coroutine[Any, Any, list[R | Reject]]], /
    ) -> DeclaredFunction[Callable[Concatenate[list[T], P], Coroutine[Any, Any, list[R | Reject]]], [T], R]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], P], Coroutine[Any, Any, list[R]]], /
    ) -> DeclaredFunction[Callable[Concatenate[list[T], P], Coroutine[Any, Any, list[R]]], [T], R]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], P], Coroutine[Any, Any, None]], /
    ) -> DeclaredFunction[Callable[Concatenate[list[T], P], Coroutine[Any, Any, None]], [T], None]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], P], list[R | Reject]], /
    ) -> DeclaredFunction[Callable[Concatenate[list[T], P], list[R | Reject]], [T], R]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], P], list[R]], /
    ) -> DeclaredFunction[Callable[Concatenate[list[T], P], list[R]], [T], R]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[list[T], P], None], /
    ) -> DeclaredFunction[Callable[Concatenate[list[T], P], None], [T], None]: ...


@dataclasses.dataclass(slots=True, eq=False)
class _Item:
    """A task in a batch: the fields of its payload, and the future of its result, of which ``write`` makes JSON."""

    fields: dict[str, Any]
    context: TaskContext
    write: Callable[[Any], bytes]
    result: asyncio.Future[bytes]


@dataclasses.dataclass(slots=True, eq=False)
class _Group:
    """Tasks that are done together, once their time has come. ``given`` is what lifespans yield."""

    key: str
    given: Mapping[str, Any]
    items: list[_Item] = dataclasses.field(default_factory=list)
    timer: asyncio.TimerHandle | None = None
    work: asyncio.Task[None] | None = None
    call: _Call | None = None

    @property
    def open(self) -> list[_Item]:
        """Those that somebody still waits for."""
        return [one for one in self.items if not one.result.done()]


class Batch:
    """How ``function`` is called with up to ``size`` tasks at once: when there are so many, or ``wait`` seconds after
    the first of them; ``at_once`` calls side by side. With ``by_key`` all tasks of a call have the same key."""

    def __init__(
        self,
        capability: str,
        function: Callable[..., Any],
        *,
        size: int,
        wait: float | timedelta,
        at_once: int,
        by: str | None,
        timeout: float | timedelta | None,
    ) -> None:
        where = f"batch {capability!r}"
        if by not in (None, "key"):
            raise ConfigError(f"{where}: by={by!r:.80} is not usable: expected 'key', or leave it out")
        self.capability = capability
        self.function = function
        self.size = option_checks.whole(size, f"{where}: size", least=1, most=LARGEST)
        self.wait = option_checks.seconds(wait, f"{where}: wait", most=LONGEST_WAIT)
        self.at_once = option_checks.whole(at_once, f"{where}: at_once", least=1, most=1000)
        self.by_key = by == "key"
        self.timeout = None if timeout is None else option_checks.seconds(timeout, f"{where}: timeout", least=0.001)
        self.payloads, self.contexts = _parameters(where, function)
        self.fields, self.build = _fields(where, _kind(function, self.payloads))
        self.resize: Callable[[int], None] = lambda slots: None
        self._gatherer: _Gatherer | None = None

    @property
    def slots(self) -> int:
        """How many tasks an agent holds for it, unless batches of several keys are filling."""
        return self.size * self.at_once

    def bind_slots(self, resize: Callable[[int], None]) -> None:
        """Call ``resize`` with the number of tasks that the serving agent should hold, whenever it may have changed."""
        self.resize = resize

    def describe_mismatch(self, payload: Any, fields: dict[str, Any]) -> str:
        """How a caller's ``payload``, which has these ``fields``, would arrive as another class; else ''."""
        with suppress(ValueMismatch):
            return describe_mismatch(payload, self.build(fields))
        return ""

    async def add(
        self, fields: dict[str, Any], context: TaskContext, given: Mapping[str, Any], write: Callable[[Any], bytes]
    ) -> bytes:
        """Put a task into a call, and wait for its result, as ``write`` makes JSON of it. Raises Raised."""
        loop = asyncio.get_running_loop()
        if self._gatherer is None or self._gatherer.loop is not loop:
            self._gatherer = _Gatherer(self, loop)
        return await self._gatherer.add(_Item(fields, context, write, loop.create_future()), given)


class _Gatherer:
    """The tasks of a batch that wait for others, and the calls that are under way on one loop."""

    def __init__(self, batch: Batch, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._batch = batch
        self._gathering: dict[str, _Group] = {}
        self._due: deque[_Group] = deque()
        self._running = self._inside = 0
        #: The number of tasks in `_gathering`.
        self._gathered = 0
        #: Held by the one task that is tried alone.
        self._alone = asyncio.Lock()
        #: For a plain def. Calls that go on after their time are left behind; when there are LEFT of them, the next
        #: ones keep their turns until they end.
        self._threads = ThreadPoolExecutor(batch.at_once + LEFT, thread_name_prefix=batch.capability)
        self._behind: list[_Call] = []
        self._held, self._held_since = 0, 0.0

    async def add(self, item: _Item, given: Mapping[str, Any]) -> bytes:
        """Wait for the result of a task. One with which an agent died goes alone: were it to blame, it would take the
        others along. Raises Refuse where no turn can come."""
        context = item.context
        if self._held >= self._batch.at_once:
            raise self._deaf()
        if not context.deaths:
            return await self._result(item, self._join(item, given))
        await _note_turn(context, "later")
        async with self._alone:
            await _note_turn(context, "now")
            try:
                group = _Group("", given, [item])
                self._let(group)
                return await self._result(item, group)
            finally:
                # The next one may end this process before the outcome of this one is settled.
                await _note_turn(context, "later")

    def _join(self, item: _Item, given: Mapping[str, Any]) -> _Group:
        """Put a task into the group that gathers."""
        batch = self._batch
        key = item.context.key if batch.by_key else ""
        group = self._gathering.get(key)
        if group is None:
            group = self._gathering[key] = _Group(key, given)
            group.timer = self.loop.call_later(batch.wait, self._let, group)
        group.items.append(item)
        self._gathered += 1
        extra = self._make_room()
        if len(group.items) >= batch.size:
            self._let(group)
        elif self._inside + 1 >= batch.slots + extra and not (batch.by_key and self._running):
            # The agent claims no more until some of these have ended. Batches by key wait for a running call to end.
            for one in list(self._gathering.values()):
                self._let(one)
        return group

    def _make_room(self) -> int:
        """Let the agent claim extra tasks while batches of several keys are filling, and return how many.

        With only ``size * at_once`` tasks, interleaved keys would never fill a batch. The extra room is temporary, so
        that one agent does not take the backlog of a single key from the others.
        """
        batch, keys = self._batch, len(self._gathering)
        if not batch.by_key:
            return 0
        extra = min(2 * self._gathered, keys * batch.size, LARGEST) if 1 < keys <= MOST_KEYS else 0
        batch.resize(batch.slots + extra)
        return extra

    async def _result(self, item: _Item, group: _Group) -> bytes:
        self._inside += 1
        try:
            return await item.result
        finally:
            self._inside -= 1
            if group.work is not None and not group.open:
                # All of them were stopped.
                self._give_up(group, group.work)

    def _let(self, group: _Group) -> None:
        """The group may begin, when it is its turn. Until then others may join it, as long as there is room."""
        if group.timer is not None:
            group.timer.cancel()
        if group not in self._due:
            self._due.append(group)
        if len(group.items) >= self._batch.size:
            self._close(group)
        self._begin()

    def _close(self, group: _Group) -> None:
        if self._gathering.get(group.key) is group:
            del self._gathering[group.key]
            self._gathered -= len(group.items)
            self._make_room()

    def _begin(self) -> None:
        while self._due and self._running < self._batch.at_once:
            group = self._due.popleft()
            self._close(group)
            if group.open:
                self._running += 1
                group.work = unlisted(self._work(group))

    async def _work(self, group: _Group) -> None:
        # It belongs to many flows, so what it causes begins one of its own.
        lineage.set(None)
        batch, items = self._batch, group.open
        timer = CallTimeout(self.loop, batch.timeout, self._late, group) if batch.timeout is not None else None
        call = group.call = _Call(batch, items, group.given)
        # To build payloads may run the user's code: where the function does.
        work: Callable[[], Any] = call.on_loop if is_async(batch.function) else call.in_thread
        try:
            left = partial(self._left, call)
            results = await call_function(work, threads=self._threads, left=left, finish=call.written)
            _fail_each(call.unfit)
            _share_out(call.items, results)
        except BaseException as error:
            _fail_each(call.unfit)
            _fail(items, error if isinstance(error, Raised) else Raised(error))
        finally:
            if timer is not None:
                timer.cancel()
            self._held -= call.held
            self._running -= 1
            self._begin()

    def _left(self, call: _Call) -> bool:
        """Whether a call that was given up keeps its turn until its thread ends."""
        self._behind = [one for one in self._behind if not one.over]
        said = "a call of %s goes on though nobody waits for it any more: its thread is left behind, beside %d others"
        _log.warning(said, self._batch.capability, len(self._behind))
        if len(self._behind) < LEFT:
            self._behind.append(call)
            return False
        self._hold(call)
        return True

    def _hold(self, call: _Call) -> None:
        """A call that was given up keeps its turn. Where all do, no task waits for one: they go back to the queue."""
        if not call.held:
            call.held = True
            self._held += 1
            self._held_since = self.loop.time()
        if self._held >= self._batch.at_once:
            for group in [*self._due, *self._gathering.values()]:
                _fail(group.open, Raised(self._deaf()))

    def _deaf(self) -> Refuse:
        said = f"all turns of {self._batch.capability} are held by calls that go on after their time"
        # Most end soon, as after a rollback.
        return Refuse(said, retry_after=min(DEAF, CANCEL_TIMEOUT_S + self.loop.time() - self._held_since))

    def _late(self, group: _Group) -> None:
        batch = self._batch
        said = f"{batch.capability} took longer than {batch.timeout:.3g} s for {len(group.items)} tasks"
        if not is_async(batch.function):
            said += "; its thread cannot be stopped, and goes on"
        _fail(group.items, Raised(TimeoutError(said)))
        for item in group.items:
            item.context.cancel_requested = True
        if group.work is not None:
            self._give_up(group, group.work)

    def _give_up(self, group: _Group, work: asyncio.Task[None]) -> None:
        """Cancel a call for which nobody waits. It may swallow that: then the end of the loop has to find it."""

        def look() -> None:
            if not work.done() and group.call is not None:
                said = "a call of %s goes on though it was cancelled: it keeps its turn until it ends"
                _log.warning(said, self._batch.capability)
                self._hold(group.call)

        if not work.cancelling():
            self.loop.call_later(CANCEL_TIMEOUT_S, look)
        cancel_once_started(work)
        listed(work)


class _Call:
    """A call of the function of ``batch`` for ``items``."""

    def __init__(self, batch: Batch, items: list[_Item], given: Mapping[str, Any]) -> None:
        self._batch = batch
        self._given = given
        self.items = items
        #: Whether the function has returned, and whether it keeps its turn though it was given up.
        self.over = self.held = False
        #: Tasks whose payloads do not fit, and why; the others are done without them.
        self.unfit: list[tuple[_Item, BaseException]] = []
        #: The list that the function gets, and its payloads in the order of the tasks.
        self._payloads: list[Any] = []
        self._in_order: list[Any] = []

    def _arguments(self) -> dict[str, Any]:
        batch, payloads, fit = self._batch, self._payloads, []
        for item in self.items:
            try:
                payloads.append(batch.build(item.fields))
                fit.append(item)
            except ValueMismatch as misfit:
                self.unfit.append((item, Unfit(f"the payload does not fit: {misfit}", "invalid_payload")))
            except BaseException as error:
                self.unfit.append((item, error))
        self.items, self._in_order = fit, [*payloads]
        contexts = {batch.contexts: [one.context for one in fit]} if batch.contexts else {}
        return {batch.payloads: payloads, **contexts, **self._given}

    def in_thread(self) -> Any:
        try:
            if not self.items:
                return []
            first = self.items[0].context
            work = Work("task", first.capability, first.id, first.attempt)
            return call_with_hooks(first.thread_hooks, work, self._call_function)
        finally:
            self.over = True

    def _call_function(self) -> Any:
        arguments = self._arguments()
        return self._batch.function(**arguments) if self.items else []

    async def on_loop(self) -> Any:
        arguments = self._arguments()
        return await self._batch.function(**arguments) if self.items else []

    def written(self, results: Any) -> list[bytes | BaseException]:
        """For each task its place of what the function has returned, as JSON, or its error. At once: the next call may
        fill the same objects anew. Raises Unfit."""
        count = len(self.items)
        if results is None:
            results = [None] * count
        elif is_array(results):
            results = list(results)
        if not isinstance(results, Sequence) or isinstance(results, str | bytes) or len(results) != count:
            got = f"{len(results)} results" if isinstance(results, list | tuple) else f"a {type(results).__name__}"
            said = f"{self._batch.capability} returned {got} for {count} tasks; expected a list with one for each"
            raise Unfit(f"{said}, or None", "invalid_result")
        given, now = [*map(id, self._in_order)], [*map(id, self._payloads)]
        written = list(map(_written_or_error, self.items, results))
        if given != now and sorted(given) == sorted(now) and not _all_alike(written):
            raise Unfit(
                f"{self._batch.capability} has changed the order of its list, so a task may get the result of another; "
                "sort a copy, and return the results in the order in which the payloads came",
                "invalid_result",
            )
        return written


def _all_alike(written: list[bytes | BaseException]) -> bool:
    return all(one is written[0] or (type(one) is bytes and one == written[0]) for one in written)


def _written_or_error(item: _Item, result: Any) -> bytes | BaseException:
    try:
        return result if isinstance(result, BaseException) else item.write(result)
    except BaseException as error:
        return error


async def _note_turn(context: TaskContext, turn: Literal["later", "now"]) -> None:
    """Note whether the next death of this agent counts for the task."""
    with suppress(MeshError):
        await context.mesh.queue.try_alone(context.agent, context.id, context.attempt, turn)


def _share_out(items: Sequence[_Item], results: list[bytes | BaseException]) -> None:
    for item, result in zip(items, results, strict=True):
        if item.result.done():
            continue
        if isinstance(result, BaseException):
            item.result.set_exception(Raised(result))
        else:
            item.result.set_result(result)


def _fail_each(unfit: list[tuple[_Item, BaseException]]) -> None:
    for item, error in unfit:
        _fail([item], Raised(error))


def _fail(items: Iterable[_Item], error: Raised) -> None:
    for item in items:
        if not item.result.done():
            item.result.set_exception(error)


# -- how the function is read


def _parameters(where: str, function: Callable[..., Any]) -> tuple[str, str]:
    """The parameter that gets the payloads, and that for the contexts ('' for none). Raises ConfigError."""
    check_function(where, function)
    payloads, contexts = [], ""
    for one in signature_of(function).parameters.values():
        annotation = annotation_of(function, one.annotation)
        # The name may be imported for type checkers alone.
        unresolved = annotation is Any and re.search(r"\bTaskContext\b", str(one.annotation))
        if unresolved or (typing.get_origin(annotation) in _LISTS and typing.get_args(annotation)[0] is TaskContext):
            contexts = one.name
        elif one.default is not injected:
            payloads.append((one.name, annotation))
    lists = [name for name, kind in payloads if typing.get_origin(kind) in _LISTS or kind in _LISTS]
    bare = [name for name, kind in payloads if kind in (Any, inspect.Parameter.empty)]
    if not lists and not bare:
        raise ConfigError(
            f"{where}: expected a function of a list of payloads, as in async def f(items: list[Text]) -> list[Answer]"
            "; it may also take a list[TaskContext]"
        )
    return (lists or bare)[0], contexts


def one_task(batch: Batch, gives: Collection[Any]) -> Callable[..., Any]:
    """The function of one task: its parameters are the fields of a payload, as the batch's annotation says, and it
    returns JSON. Raises ConfigError."""
    function, where = batch.function, f"batch {batch.capability!r}"
    shared, fields = [], batch.fields
    for one in signature_of(function).parameters.values():
        annotation = annotation_of(function, one.annotation)
        if one.name in (batch.payloads, batch.contexts):
            continue
        if one.default is not injected and annotation not in gives:
            raise ConfigError(f"{where}: nobody gives the parameter {one.name!r}; a batch takes one list of payloads")
        if any(one.name == field.name for field in fields):
            raise ConfigError(f"{where}: {one.name!r} is a parameter, and a field of the payloads; rename one of them")
        shared.append(inspect.Parameter(one.name, one.KEYWORD_ONLY, default=injected, annotation=annotation))

    async def task(**given: Any) -> bytes:
        context, resources = given.pop(_CONTEXT), {one.name: given.pop(one.name) for one in shared}
        return await batch.add(given, context, resources, partial(written_result, task))

    context = inspect.Parameter(_CONTEXT, inspect.Parameter.KEYWORD_ONLY, annotation=TaskContext)
    result = _result(function)
    rest = [one for one in fields if one.kind is one.VAR_KEYWORD]
    named = [one for one in fields if one.kind is not one.VAR_KEYWORD]
    made = typing.cast(Any, task)
    made.__signature__ = inspect.Signature([context, *shared, *named, *rest], return_annotation=result)
    made.__annotations__ = {"return": result}
    made.__doc__ = inspect.getdoc(function)
    made.__module__, made.__qualname__ = function.__module__, getattr(function, "__qualname__", batch.capability)
    return task


def _kind(function: Callable[..., Any], payloads: str) -> Any:
    """The annotation of one payload."""
    args = typing.get_args(annotation_of(function, signature_of(function).parameters[payloads].annotation))
    return args[0] if args else dict


def _fields(where: str, kind: Any) -> tuple[list[inspect.Parameter], Callable[[dict[str, Any]], Any]]:
    """The fields of a payload that is annotated as ``kind``, as parameters that take any JSON, and what builds it of
    them; that raises ValueMismatch."""
    word, rest = inspect.Parameter.KEYWORD_ONLY, inspect.Parameter("fields", inspect.Parameter.VAR_KEYWORD)
    if kind is Any or (typing.get_origin(kind) or kind) in (dict, collections.abc.Mapping):
        fields = [rest]
    elif is_typed_dict(kind):
        hints = hints_of(kind)[0]
        optional = {name: {} if name in kind.__required_keys__ else {"default": None} for name in hints}
        fields = [inspect.Parameter(name, word, annotation=Any, **optional[name]) for name in hints]
    elif not isinstance(kind, type) or not (
        dataclasses.is_dataclass(kind) or hasattr(kind, "__pydantic_fields__") or hasattr(kind, "_field_defaults")
    ):
        raise ConfigError(
            f"{where}: its payloads are objects, and list[{name_of(kind)}] has none; write a dataclass with their "
            "fields, or list[dict[str, Any]]"
        )
    elif _has_other_names(kind):
        fields = [rest]
    else:
        fields = [one.replace(kind=word, annotation=Any) for one in signature_of(kind).parameters.values()]
    try:
        shape = shape_of(kind)
    except Unbuildable as error:
        raise ConfigError(
            f"{where}: its payloads are annotated {name_of(kind)}, which cannot be built: {error}"
        ) from None
    build = dict if shape is None else shape.build
    names = _names(kind) if fields == [rest] else None
    return fields, build if names is None else partial(_of_known_names, names, build)


def _names(kind: Any) -> set[str] | None:
    """All names that the JSON of a model may have; None where that is no model, or they are not known."""
    if not hasattr(kind, "model_config") or kind.model_config.get("extra") == "allow":
        return None
    fields = {**kind.model_fields, **kind.model_computed_fields}
    aliases = {getattr(field, word, None) for field in fields.values() for word in ("alias", "serialization_alias")}
    read = [getattr(field, "validation_alias", None) for field in fields.values()]
    if not all(one is None or isinstance(one, str) for one in read):
        return None
    return {one for one in (*fields, *aliases, *read) if one}


def _of_known_names(names: set[str], build: Callable[[Any], Any], fields: dict[str, Any]) -> Any:
    """pydantic would drop a misspelt field in silence."""
    if unknown := fields.keys() - names:
        raise ValueMismatch(f"it has the unknown {', '.join(sorted(unknown))}; it takes {', '.join(sorted(names))}")
    return build(fields)


def _has_other_names(kind: Any) -> bool:
    """Whether the JSON of a class may have other names than its constructor: then it checks them when it is built."""
    if getattr(kind, "model_config", {}).get("extra") == "allow" or getattr(kind, "model_computed_fields", None):
        return True
    return any(
        getattr(field, "init", None) is False
        or any(getattr(field, alias, None) for alias in ("alias", "validation_alias", "serialization_alias"))
        for field in (fields_of(kind) or {}).values()
    )


def _result(function: Callable[..., Any]) -> Any:
    """The annotation of one result. An error may stand in its place: callers get it raised."""
    written = annotation_of(function, signature_of(function).return_annotation)
    if written in (None, NoneType):
        return None
    if NoneType in members(written):
        # It may return nothing: then each task has None.
        some = [one for one in members(written) if one is not NoneType]
        return typing.Optional[_of_one(some)]  # noqa: UP045
    return _of_one(members(written))


def _of_one(allowed: list[Any]) -> Any:
    """The annotation of an item of the one list among the ``allowed`` types."""
    written, *others = allowed or [Any]
    args, origin = typing.get_args(written), typing.get_origin(written)
    if others or not args or not (origin in _LISTS or (origin is tuple and args[-1] is Ellipsis)):
        return Any
    if typing.get_origin(args[0]) in (typing.Union, UnionType):
        values = [one for one in typing.get_args(args[0]) if not _is_error(one)]
        return typing.Union[tuple(values)] if values else Any  # noqa: UP007
    return args[0]


def _is_error(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, BaseException)
