"""Declared functions: every call of a client or a run takes one in place of its name.

    @agent.capability("summarize")
    async def summarize(text: str, sentences: int = 3) -> Digest: ...

    digest = await mesh.call(summarize, text="…")
    task = await mesh.enqueue(summarize.with_options(id="doc-17", delay=5), text="…")

The decorators of an agent give back the function itself, with a note of what it was declared as. Type checkers see its
parameters and its result at each call. All keyword arguments are fields of the payload then: options are given by
`with_options`, so a field may be called ``to``, ``id`` or ``timeout``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, cast

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import Arguments, for_callers
from streammesh.errors import ConfigError, InvalidName, InvalidPayload, UnknownAgent
from streammesh.serialization import codec
from streammesh.serialization.value_builders import Shape
from streammesh.serialization.value_errors import Misfit
from streammesh.wire.deduplication import Debounce, Unique
from streammesh.wire.limit_options import TaskKey
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import Close, OnConflict, Priority, known_only, several

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])
R_co = TypeVar("R_co", covariant=True)


class Options(TypedDict, total=False):
    """The options of `with_options`, each as in `Mesh.enqueue`, `Mesh.call`, `Mesh.start` or `Run.child`."""

    id: str | None
    delay: float | timedelta | None
    at: datetime | None
    deadline: float | timedelta | datetime | None
    priority: Priority
    to: str | None
    headers: Mapping[str, str] | None
    key: TaskKey | None
    cost: float | None
    unique: str | Unique | None
    debounce: float | timedelta | Debounce | None
    timeout: float | timedelta | None
    strategy: str
    affinity: str | None
    on_conflict: OnConflict
    signals: Iterable[tuple[str, Any]]
    close: Close
    emit_to: Literal["run"]
    durability: str
    retention: float | timedelta | None


class Callee(Protocol[P, R_co]):
    """Something that a mesh can call: it takes ``P`` and gives back ``R``. For type checkers alone."""

    def __mesh_call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...


class RemoteFunction(Callee[P, R_co], Protocol[P, R_co]):
    """A capability or workflow whose code is elsewhere: it has types, and can be given to a mesh."""

    __name__: str

    def with_options(self, **options: Unpack[Options]) -> Callee[P, R_co]:
        """The same function with options for the next call: ``mesh.enqueue(f.with_options(id="doc-17"), text="…")``."""


class DeclaredFunction(RemoteFunction[P, R_co], Protocol[F, P, R_co]):
    """A function that an agent has declared. It is still that function, and can be called as before."""

    __call__: F


@dataclass(frozen=True, slots=True)
class Declaration:
    """How a function was declared: ``kind`` is 'capability' or 'workflow', ``takes`` its parameters without those
    that callers do not give; the first ``skipped`` are such. With ``whole`` a positional argument is the payload
    itself; given that and its fields, ``whole`` says how it would arrive as another class. ``makes`` is the function
    that makes the result of all that it yielded."""

    kind: str
    name: str
    version: int
    function: Callable[..., Any]
    takes: Arguments
    skipped: int = 0
    whole: Callable[[Any, dict[str, Any]], str] | None = None
    makes: Callable[..., Any] | None = None

    def payload(self, args: tuple[Any, ...], fields: dict[str, Any]) -> dict[str, Any]:
        """The payload of a call with these arguments. Raises InvalidPayload, as the agent would later."""
        if self.whole is not None and len(args) == 1 and not fields:
            fields = codec.decode_object(codec.encode(args[0]))
            if said := self.whole(args[0], fields):
                raise InvalidPayload(f"the payload of {self.name}: {said}")
        elif args:
            names = [*signature_of(self.function).parameters][self.skipped :]
            names = [name for name in names if name != self.takes.context]
            if len(args) > len(names):
                raise InvalidPayload(f"{self.name} takes {self.takes.usage()}; {len(args)} positional values are given")
            for name, value in zip(names, args, strict=False):
                if name in fields:
                    raise InvalidPayload(f"the parameter {name!r} of {self.name} is given twice")
                fields[name] = value
        try:
            self.takes.check_names(fields.keys(), "payload", self.name)
        except InvalidPayload:
            options = sorted(fields.keys() & Options.__annotations__.keys() - self.takes.allowed)
            if self.takes.anything or not options:
                raise
            function = getattr(self.function, "__name__", self.name)
            raise InvalidPayload(
                f"{self.name} has no parameter {options[0]}; give the option apart: "
                f"{function}.with_options({options[0]}=…)"
            ) from None
        self.takes.check_classes(fields, self.name)
        return fields

    def shape(self) -> Shape | None:
        """How its result is built from JSON, by its return annotation; None where it stays JSON."""
        return for_callers(self.name, self.makes or self.function)


def declared_below(function: Any, decorator: str) -> Declaration:
    """How the function under ``@agent.<decorator>`` was declared. Raises ConfigError where it was not, so far."""
    declared: tuple[Declaration, ...] = getattr(function, "__streammesh__", ())
    if not declared:
        raise ConfigError(
            f"@agent.{decorator} is over a function that is neither a capability nor a workflow; put it above "
            "@agent.capability(…) or @agent.workflow(…), not below"
        )
    return declared[-1]


@dataclass(frozen=True, slots=True)
class WithOptions:
    """A declared function with options for one call."""

    __streammesh__: tuple[Declaration, ...]
    options: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Given:
    """One call by a declared function, in the words of a call by name."""

    declaration: Declaration
    payload: dict[str, Any]
    options: dict[str, Any] = field(default_factory=dict)
    shape: Shape | None = None

    @property
    def name(self) -> str:
        """Of the capability or workflow."""
        return self.declaration.name

    @property
    def version(self) -> int:
        """Of the workflow."""
        return self.declaration.version

    def built(self, result: Any) -> Any:
        """The result, as the annotation of the function says. Raises InvalidPayload where it is something else."""
        if self.shape is None:
            return result
        try:
            return self.shape.build(result)
        except Misfit as misfit:
            raise InvalidPayload(
                f"the result of {self.name} is not what its function says that it returns: {misfit}; its record has it "
                "as it is"
            ) from None


def declare(function: F, declaration: Declaration) -> F:
    """Note on the function what it was declared as. A function that takes no note, such as the method of an object, can
    be called by name only."""
    declared = getattr(function, "__streammesh__", ())
    marked = cast(Any, function)
    with suppress(AttributeError, TypeError):
        marked.__streammesh__ = declared = (*declared, declaration)
        marked.with_options = partial(_with_options, function)
    return function


def _with_options(function: Any, **options: Any) -> WithOptions:
    unknown = options.keys() - Options.__annotations__.keys()
    if unknown:
        raise ConfigError(
            f"with_options has no {sorted(unknown)[0]!r}; it takes {', '.join(Options.__annotations__)}; fields of the "
            "payload are given in the call"
        )
    return WithOptions(function.__streammesh__, options)


@contextmanager
def options_or_fields(options: Mapping[str, Any], payload: object) -> Iterator[None]:
    """An option may be meant as a field of the payload, where that is given by keywords: a refusal says so."""
    try:
        yield
    except (InvalidName, InvalidPayload, UnknownAgent) as error:
        names = [name for name, value in options.items() if value is not None]
        if payload is not None or not names or "is an option" in str(error):
            raise
        listed = ", ".join(f"{name}=" for name in names)
        raise type(error)(
            f"{error}; {listed} {'is an option' if len(names) == 1 else 'are options'} of the call: a field of the "
            "payload with such a name is given in a dict, as in call(…, {…})"
        ) from None


def name_of(kind: str, callee: str | Callee[..., Any]) -> str:
    """The name of a capability or workflow (``kind``), which may be given as its declared function. Raises InvalidName,
    ConfigError."""
    return check_name(callee, kind) if isinstance(callee, str) else _declared(kind, callee).name


def checked_payload(kind: str, callee: Any, payload: Mapping[str, Any] | None) -> dict[str, Any]:
    """The fields of a payload for a capability or workflow (``kind``); checked as those of a call, where ``callee`` is
    its declared function. Raises InvalidPayload."""
    fields = codec.fields_of(payload) if payload is not None else {}
    check_name(callee, kind)
    return fields if isinstance(callee, str) else _declared(kind, callee).payload((), dict(fields))


def auctioned_payload(
    callee: Any, payload: Mapping[str, Any] | None, fields: Mapping[str, Any], options: Iterable[str]
) -> dict[str, Any]:
    """As `checked_payload`, for an auction, whose ``options`` stand among the keywords. Raises ConfigError where one of
    them may be meant for the declared function."""
    if payload is None and callable(callee):
        one = _declared("capability", callee)
        if name := min(one.takes.allowed.intersection(options), default=""):
            raise ConfigError(
                f"{name}= is an option of an auction, and {one.name} has a parameter of that name; give the payload as "
                f"a dict, as in auction(…, {{{name!r}: …}})"
            )
    return checked_payload("capability", callee, codec.either(payload, fields))


def given(kind: str, callee: Any, args: tuple[Any, ...], fields: dict[str, Any], *verbs: Callable[..., Any]) -> Given:
    """A call of the declared function ``callee`` with these arguments; its options are those of ``verbs``. Raises
    ConfigError, InvalidPayload."""
    options = _options_of(callee, {name for verb in verbs for name in cast(Any, verb).__kwdefaults__})
    one = _declared(kind, callee)
    return Given(one, one.payload(args, fields), options, one.shape())


def given_many(
    capability: Any, payloads: Iterable[Any], taken: Iterable[str]
) -> tuple[str, Iterable[Any], Callable[[Any], Any] | None, dict[str, Any]]:
    """For one call with many ``payloads``, which knows the options ``taken``: the name of the ``capability``; the
    payloads, with an InvalidPayload in place of each that the function does not take; the function that makes
    the results of a declared function of their JSON; the options that it has. Raises InvalidName, ConfigError."""
    if isinstance(capability, str):
        return check_name(capability, "capability"), payloads, None, {}
    options = _options_of(capability, taken)
    one = _declared("capability", capability)

    def checked(payload: Any) -> Any:
        try:
            if isinstance(payload, Mapping):
                # The codec refuses other keys, or makes text of them.
                if all(type(name) is str for name in payload):
                    one.takes.check_names(payload.keys(), "payload", one.name)
                if not plain:
                    one.takes.check_classes(payload, one.name)
        except InvalidPayload as error:
            return error.with_traceback(None)
        return payload

    plain = all(shape.plain for _, shape in one.takes.shapes)
    each = _Checked(several(payloads, "payloads", error=InvalidPayload), checked)
    lazily = each if isinstance(payloads, Sized) else iter(each)
    payloads = list(each) if isinstance(payloads, list | tuple) else lazily
    return one.name, payloads, Given(one, {}, shape=one.shape()).built, options


@dataclass(frozen=True, slots=True)
class _Checked:
    """Payloads after their ``check``, with their number. Nothing asks for them before the first one is drawn: that may
    be a query, which belongs into the caller's thread."""

    payloads: Any
    check: Callable[[Any], Any]

    def __iter__(self) -> Iterator[Any]:
        for payload in self.payloads:
            yield self.check(payload)

    def __len__(self) -> int:
        return len(self.payloads)


def _options_of(callee: Any, taken: Iterable[str]) -> dict[str, Any]:
    options = callee.options if isinstance(callee, WithOptions) else {}
    if options:
        known_only(options, Options.__annotations__.keys() & set(taken), "this call")
    return dict(options)


def _declared(kind: str, callee: Any) -> Declaration:
    found = [one for one in getattr(callee, "__streammesh__", ()) if one.kind == kind]
    if not found:
        if not callable(callee):
            check_name(callee, kind)
        if inspect.ismethod(callee):
            raise ConfigError(
                f"the method {callee.__qualname__} is called by a name: that under which it was declared as a {kind}"
            )
        raise ConfigError(
            f"{getattr(callee, '__qualname__', callee)!r:.80} is neither the name of a {kind} nor a function that was "
            f"declared as one; declare it with @agent.{kind}(…), or give the name"
        )
    if len({one.name for one in found}) > 1:
        names = " and ".join(sorted({one.name for one in found}))
        raise ConfigError(f"the function was declared as {names}; give the name that is meant")
    return cast(Declaration, found[-1])
