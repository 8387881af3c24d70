"""Turns the fields of a payload into a function's keyword arguments; checks its parameters when it is declared.

An annotation that cannot be resolved (a name that only a type checker imports) does not affect the others: its
parameter gets JSON as it is, and a warning says so once.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
import typing
from collections.abc import Callable, Collection, KeysView, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from types import FunctionType, UnionType
from typing import Any
from weakref import WeakKeyDictionary

from streammesh.declarations.declaration_checks import signature_of
from streammesh.errors import ConfigError, InvalidPayload, PayloadError
from streammesh.serialization import codec
from streammesh.serialization.annotations import name_of, resolved, with_self, with_types
from streammesh.serialization.numpy_values import without_numpy
from streammesh.serialization.pydantic_builder import has_serializer, serialized
from streammesh.serialization.pydantic_models import as_another, as_shown, fields_of, holds_classes
from streammesh.serialization.scalar_builders import KINDS
from streammesh.serialization.unions import look_alikes
from streammesh.serialization.value_builders import Shape, shape_of
from streammesh.serialization.value_errors import Misfit, Unbuildable
from streammesh.wire.printable import logger

#: So many return annotations of steps are remembered.
REMEMBERED = 1000

#: The return annotations of functions that yield: a result is the list of what they yielded.
_YIELDING = frozenset(("AsyncGenerator", "AsyncIterable", "AsyncIterator", "Generator", "Iterator"))

_ABSTRACT: Mapping[type, tuple[type, ...]] = {list: (Sequence,), dict: (Mapping,)}

#: In place of the shape of a result that has type variables.
_OPEN = Shape(lambda value: value)

_log = logger("streammesh")
_returns: dict[Any, Shape | None] = {}
#: The same by function, as long as it lives: the key above takes longer to make than a small step.
_own_returns: MutableMapping[FunctionType, Shape | None] = WeakKeyDictionary()


class _Injected:
    """The default of a handler's parameter that gets what a lifespan yields, by its annotation: ``pool: Pool =
    injected``. Callers leave it out, and a unit test may give its own.
    """

    def __repr__(self) -> str:
        return "injected"


injected: Any = _Injected()


@dataclass(frozen=True, slots=True)
class Arguments:
    """The parameters of a function.
    ``context`` is the one that gets the context, ``shapes`` has those whose values are checked."""

    context: str | None
    required: frozenset[str]
    allowed: frozenset[str]
    anything: bool
    shapes: tuple[tuple[str, Shape], ...]
    #: Parameters that the agent gives, and their types: see `injected`.
    injected: tuple[tuple[str, Any], ...] = ()
    #: Builds the fields without a parameter of their own: ``**lines: Line``, or ``**options: Unpack[Options]``.
    rest: Callable[[dict[str, Any]], dict[str, Any]] | None = None

    @staticmethod
    def of(
        where: str,
        function: Callable[..., Any],
        *,
        context: type | None = None,
        gives: Collection[Any] = (),
        skip: int = 0,
    ) -> Arguments:
        """Read the parameters of a function when it is declared; ``where`` begins the errors. A parameter
        of the type ``context`` gets the context, not a field of the payload; one of a type in ``gives``, or with the
        default `injected`, gets what a lifespan yields; the first ``skip`` parameters are left out. Raises ConfigError.
        """
        found, anything, rest = None, False, None
        required, allowed = set[str](), set[str]()
        shapes: list[tuple[str, Shape]] = []
        given: list[tuple[str, Any]] = []
        try:
            parameters = list(signature_of(function).parameters.values())[skip:]
        except ValueError:
            raise ConfigError(f"{where}: its parameters cannot be read; declare a def that calls it") from None
        bound = function.keywords if isinstance(function, functools.partial) else ()
        for parameter in parameters:
            name = parameter.name
            if name in bound:
                continue
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
                raise ConfigError(
                    f"{where}: the parameter {name!r} is positional; a payload is an object, so every parameter needs "
                    "a name"
                )
            annotation, unresolved = _annotation(function, parameter.annotation)
            if context is not None and _means(annotation, unresolved, context):
                found = name
                continue
            if parameter.default is injected or annotation in gives:
                given.append((name, annotation))
                continue
            if unresolved:
                _warn(where, name, unresolved)
                annotation = parameter.empty
            if parameter.kind is parameter.VAR_KEYWORD:
                anything, rest = True, _rest(where, name, annotation)
                continue
            if type(parameter.default).__name__ in ("FieldInfo", "Field"):
                raise ConfigError(
                    f"{where}: the default of {name!r} describes a field, and the function would get that description; "
                    f"write {name}: Annotated[…, Field(…)] = its default"
                )
            allowed.add(name)
            if parameter.default is parameter.empty:
                required.add(name)
            elif parameter.default is None and annotation is not parameter.empty:
                # x: int = None, as people write it.
                annotation = typing.Optional[annotation]  # noqa: UP045
            if (shape := _shape(where, name, annotation)) is not None:
                shapes.append((name, shape))
        return Arguments(found, frozenset(required), frozenset(allowed), anything, tuple(shapes), tuple(given), rest)

    def check_names(self, names: KeysView[str], what: str, who: str) -> None:
        """Raise InvalidPayload where a field is missing, or nobody takes it."""
        if not self.required <= names or not (self.anything or names <= self.allowed):
            missing = ", ".join(sorted(self.required - names))
            unknown = ", ".join(sorted(map(str, names - self.allowed))) if not self.anything else ""
            parts = ([f"misses {missing}"] if missing else []) + ([f"has the unknown {unknown}"] if unknown else [])
            raise InvalidPayload(f"the {what} {' and '.join(parts)}; {who} takes {self.usage()}")

    def check_classes(self, fields: Mapping[str, Any], who: str) -> None:
        """Raise InvalidPayload where a field would arrive as an object of another class, without its own fields."""
        for name, shape in self.shapes:
            value, own_form = fields.get(name), any(map(has_serializer, shape.pydantic))
            if own_form or shape.unsure or holds_classes(value):
                try:
                    said = as_another(value, shape.build(codec.decode(codec.encode(value))), own_form, shape.unsure)
                except (Misfit, PayloadError):
                    # Who sends it, or gets it, tells what does not fit.
                    continue
                if said:
                    raise InvalidPayload(f"the field {name!r} of {who}: {said}")

    def bind(self, given: dict[str, Any], what: str, who: str) -> dict[str, Any]:
        """The keyword arguments for the fields in ``given``, which is changed in place.

        Raises InvalidPayload when they do not fit; its text calls them ``what``, and the function ``who``.
        """
        self.check_names(given.keys(), what, who)
        if self.rest is not None:
            try:
                given |= self.rest({name: value for name, value in given.items() if name not in self.allowed})
            except Misfit as misfit:
                raise InvalidPayload(f"the {what} does not fit: {misfit}") from misfit.raised
        for name, shape in self.shapes:
            if name in given and type(value := given[name]) is not shape.right:
                try:
                    given[name] = shape.build(value)
                except Misfit as misfit:
                    raise InvalidPayload(
                        f"the field {name!r} of the {what} does not fit: "
                        f"{misfit.within(name) if misfit.place else misfit}"
                    ) from misfit.raised
        return given

    def usage(self) -> str:
        """The parameters in one line."""
        names = [*sorted(self.required), *(f"{name}?" for name in sorted(self.allowed - self.required))]
        return ", ".join(names + (["…"] if self.anything else [])) or "nothing"


def _rest(where: str, name: str, annotation: Any) -> Callable[[dict[str, Any]], dict[str, Any]] | None:
    """The function that builds what ``**name`` gets."""
    if annotation is inspect.Parameter.empty:
        return None
    # The Unpack of typing_extensions is another one.
    whole = getattr(typing.get_origin(annotation), "_name", "") == "Unpack"
    shape = _shape(where, name, typing.get_args(annotation)[0] if whole else dict[str, annotation])
    return shape.build if shape is not None else None


def _shape(where: str, name: str, annotation: Any) -> Shape | None:
    """The shape of a parameter; None where it takes JSON as it is. Raises ConfigError where nothing can be built."""
    try:
        shape = None if annotation is inspect.Parameter.empty else shape_of(annotation)
    except Unbuildable as error:
        raise ConfigError(
            f"{where}: the parameter {name!r} is annotated {name_of(annotation)}, which cannot be built: "
            f"{error}. Annotate it with what JSON has, a dataclass, a pydantic model or a type of the standard "
            "library that is listed in docs/tasks/serialization.md, or with Any"
        ) from None
    for inner in shape.unresolved if shape is not None else ():
        _warn(where, name, inner)
    return shape


def check_unions(where: str, function: Callable[..., Any], takes: Arguments) -> None:
    """Raise ConfigError where a field of its payload, or its result, has a class that could never arrive. It builds
    nothing: other names in a return annotation may be defined further down."""
    signature = signature_of(function)
    named = {f"the parameter {name!r}": signature.parameters[name].annotation for name, _ in takes.shapes}
    for what, written in (named | {"its result": signature.return_annotation}).items():
        if said := look_alikes(annotation_of(function, written)):
            raise ConfigError(f"{where}: {what} cannot be built: {said}")


def asked_shape(annotation: Any, what: str) -> Shape | None:
    """The shape of ``annotation``, where a user asks for ``what`` to be built. Raises ConfigError, which names it."""
    try:
        shape = shape_of(annotation)
    except Unbuildable as error:
        raise ConfigError(f"{what} cannot be built: {error}") from None
    for inner in shape.unresolved if shape is not None else ():
        _warn(what, name_of(annotation), inner)
    # No error: runs are on their way with it.
    if shape is not None and not shape.plain and (said := look_alikes(annotation)):
        _tell_once(f"{what}: {said}")
    return shape


def for_callers(name: str, function: Callable[..., Any]) -> Shape | None:
    """As `returned`, for callers of the capability or workflow ``name``. Where nothing can be built they get JSON, and
    the log says so: callers by name want no more."""
    try:
        return returned(function)
    except Unbuildable as error:
        _tell_once(
            f"the whole result of {name} arrives as plain JSON, since {error}; annotate that part with dict, list, a "
            "dataclass or Any, and the other parts are built"
        )
        return None


def returned(function: Callable[..., Any], variables: Callable[[], dict[Any, Any]] = dict) -> Shape | None:
    """The shape that builds a function's result from its JSON, by its return annotation; None where it stays JSON.

    ``variables`` gives the classes of its type variables, and is asked only where it has some. Raises Unbuildable
    where the annotation names a type that has no form in JSON.
    """
    shape = None if _bare(function) else _shape_of_result(function)
    if shape is not _OPEN:
        return shape
    annotation, given = _result(function), variables()
    return _unless_plain(function, with_types(annotation, given) if given else annotation)


def _shape_of_result(function: Callable[..., Any]) -> Shape | None:
    if type(function) is not FunctionType:
        return _returned(function)
    try:
        return _own_returns[function]
    except KeyError:
        # A shape may refer to its function, by the globals of a method.
        if len(_own_returns) >= REMEMBERED:
            _own_returns.clear()
    shape = _own_returns[function] = _shape_of_its_kind(function)
    return shape


def _shape_of_its_kind(function: FunctionType) -> Shape | None:
    key = _known_by(function)
    if key is None:
        return _returned(function)
    if key not in _returns:
        if len(_returns) >= REMEMBERED:
            _returns.clear()
        _returns[key] = _returned(function)
    return _returns[key]


def written(
    function: Callable[..., Any], result: Any, what: str = "result", *, strict: bool = False, shape: Shape | None = None
) -> bytes:
    """A result of ``function`` as JSON; ``shape`` is that of this call, where it is known. Raises PayloadError.

    One that would arrive at callers by function changed, or as an object of another class, is refused where the check
    is ``strict``. Else the work is done, callers by name get it whole, and the log says so.
    """
    if shape is None and ("pydantic" in sys.modules or type(result) not in KINDS or holds_classes(result)):
        with suppress(Unbuildable):
            shape = returned(function)
    own_form = shape is not None and any(map(has_serializer, shape.pydantic))
    if shape is not None and own_form:
        # The serializer of an Annotated writes only what would not come back otherwise: many are for people alone.
        for by_serializer in (False, True):
            with suppress(Misfit, PayloadError):
                body = codec.encode(serialized(_result(function), result) if by_serializer else result, what=what)
                if not as_another(result, shape.build(codec.decode(body)), values=True):
                    return body
    try:
        body = codec.encode(_as_declared(function, result), what=what)
    except InvalidPayload as error:
        if strict:
            raise
        # Not in the codec: what it accepts also decides the fingerprints of steps in existing journals.
        with suppress(RecursionError):
            if (converted := without_numpy(result)) is not result:
                return codec.encode(converted, what=what)
        return _as_shown(function, result, what, error)
    # Who sent the task or run is told of a misfit.
    if shape is not None and (own_form or shape.unsure or holds_classes(result)):
        with suppress(Misfit):
            if said := as_another(result, shape.build(codec.decode(body)), own_form, shape.unsure):
                if strict:
                    raise InvalidPayload(f"the {what} cannot be built again: {said}")
                name = getattr(function, "__name__", "a function")
                _tell_once(f"{name} returns another class than it declares: {said}")
    return body


def _as_shown(function: Callable[..., Any], result: Any, what: str, error: InvalidPayload) -> bytes:
    """A result that the codec has refused by ``error``, as pydantic shows it. Raises that where a part is lost so."""
    try:
        body = codec.encode(as_shown(result), what=what)
    except Exception:
        raise error from None
    said = str(error).replace(" is not JSON", " is recorded as pydantic shows it", 1)
    _tell_once(f"{getattr(function, '__name__', 'a function')}: {said}")
    return body


@functools.lru_cache(REMEMBERED)
def _tell_once(said: str) -> None:
    _log.warning("%s", said)


def _as_declared(function: Callable[..., Any], result: Any) -> Any:
    """A result before it becomes JSON. Databases give a Decimal for the sum of floats: where ``-> float``, ``-> int |
    None`` or ``-> dict[str, float]`` is declared, it is a number, not the text that stands for a Decimal."""
    if type(result) not in (Decimal, dict, list, tuple) or _bare(function):
        return result
    try:
        written = _return_annotation(function)
    except (TypeError, ValueError):
        # Such as a class that is written in C.
        return result
    # To look into a large result takes time: only where it can matter.
    if "float" not in (text := str(written)) and "int" not in text:
        return result
    return _with_numbers(result, annotation_of(function, written))


def _return_annotation(function: Callable[..., Any]) -> Any:
    """As its signature says; to make that takes longer than a small task. Raises TypeError, ValueError."""
    if type(function) is FunctionType and function.__dict__.keys().isdisjoint(("__wrapped__", "__signature__")):
        # Python 3.14 evaluates annotations when they are read, which may raise.
        with suppress(Exception):
            return function.__annotations__["return"]
    return signature_of(function).return_annotation


def _with_numbers(value: Any, annotation: Any) -> Any:
    """``value`` with a number for each Decimal for which ``annotation`` wants one."""
    inner = typing.get_args(annotation)
    if typing.get_origin(annotation) in (typing.Union, UnionType):
        # Of `list[float] | list[Decimal]` the second one takes it as it is.
        kinds = ((one, typing.get_origin(one) or one) for one in inner if "Decimal" in str(one))
        exact = [one for one, kind in kinds if kind in (type(value), *_ABSTRACT.get(type(value), ()))]
        for one in exact[:1] or inner:
            if (turned := _with_numbers(value, one)) is not value:
                return turned
    elif type(value) is Decimal:
        if annotation is int and value == value.to_integral_value():
            return int(value)
        return float(value) if annotation is float else value
    elif type(value) is dict and len(inner) == 2:
        return {key: _with_numbers(item, inner[1]) for key, item in value.items()}
    elif type(value) is list and inner:
        return [_with_numbers(item, inner[0]) for item in value]
    elif type(value) is tuple and inner:
        each = [inner[0]] * len(value) if inner[-1] is Ellipsis else inner
        if len(each) == len(value):
            return tuple(_with_numbers(item, kind) for item, kind in zip(value, each, strict=True))
    return value


def _known_by(function: Callable[..., Any]) -> Any:
    """A mark of its return annotation, for a plain def: a workflow may define its steps anew each time.

    Equal lines of two modules have equal code, and there the same name may mean two classes. Unions are equal in any
    order, and their order matters.
    """
    if not isinstance(function, FunctionType) or function.__closure__ or "__wrapped__" in function.__dict__:
        return None
    written = _return_annotation(function)
    if isinstance(written, str) and "<locals>" in function.__qualname__:
        # Its names may be those of the function around it, which has other classes at each call.
        return None
    key = function.__code__, id(function.__globals__), repr(written), written
    try:
        hash(key)
    except Exception:
        return None
    return key


def _returned(function: Callable[..., Any]) -> Shape | None:
    annotation = _result(function)
    if isinstance(annotation, typing.TypeVar) or (
        typing.get_origin(annotation) and getattr(annotation, "__parameters__", ())
    ):
        return _OPEN
    return _unless_plain(function, annotation)


def _unless_plain(function: Callable[..., Any], annotation: Any) -> Shape | None:
    shape = None if annotation is Any else shape_of(annotation)
    for inner in shape.unresolved if shape is not None else ():
        _warn(f"function {getattr(function, '__name__', '?')!r}", "return", inner)
    return None if shape is None or shape.plain else shape


def _result(function: Callable[..., Any]) -> Any:
    """The annotation of what a call of it gives in the end; Any where it has none."""
    if isinstance(function, type) and fields_of(function) is not None:
        return function
    if _home(function) is None:
        return Any
    try:
        written = signature_of(function).return_annotation
    except (TypeError, ValueError):
        # Such as a builtin.
        return Any
    annotation, unresolved = _annotation(function, written)
    if unresolved:
        _warn(f"function {getattr(function, '__name__', '?')!r}", "return", unresolved)
    if unresolved or annotation is inspect.Signature.empty:
        return Any
    kind = getattr(typing.get_origin(annotation), "__name__", "")
    if kind in ("Awaitable", "Coroutine"):
        annotation = typing.get_args(annotation)[-1]
    elif kind in _YIELDING:
        annotation = list[typing.get_args(annotation)[0]]  # type: ignore[misc]
    return annotation


def _bare(function: Callable[..., Any]) -> bool:
    """Whether it is a plain def without a return annotation: most are, and a replay asks for each step."""
    try:
        return (
            isinstance(function, FunctionType)
            and "return" not in function.__annotations__
            and "__wrapped__" not in function.__dict__
        )
    except Exception:
        # Python 3.14 evaluates annotations when they are read, which may raise.
        return False


def _home(function: Any) -> Any:
    """The def behind a partial, a method, a wrapper or a callable object; None where it is not written in Python."""
    while isinstance(function, functools.partial):
        function = function.func
    function = inspect.unwrap(function)
    function = getattr(function, "__func__", function)
    if not hasattr(function, "__globals__") and not isinstance(function, type):
        function = inspect.getattr_static(type(function), "__call__", None)
    return function if hasattr(function, "__globals__") else None


def annotation_of(function: Callable[..., Any], written: Any) -> Any:
    """A resolved annotation of a function; Any where a name in it cannot be found."""
    return _annotation(function, written)[0]


def _annotation(function: Callable[..., Any], written: Any) -> tuple[Any, str]:
    """The resolved annotation; and its text, where a name in it cannot be found."""
    home = _home(function)
    if written is inspect.Parameter.empty or home is None:
        return inspect.Parameter.empty, ""
    try:
        found = resolved(written, home)
        owner = getattr(function, "__self__", None)
        return found if owner is None else with_self(found, owner if isinstance(owner, type) else type(owner)), ""
    except Exception:
        text = getattr(written, "__forward_arg__", written)
        return Any, text if isinstance(text, str) else name_of(text)


def _means(annotation: Any, unresolved: str, kind: type) -> bool:
    """Whether an annotation is ``kind``, or a union with it, such as `kind | None`;
    also where only its text is known."""
    if unresolved:
        return kind.__name__ in _names(unresolved)
    if typing.get_origin(annotation) is typing.Annotated:
        return _means(typing.get_args(annotation)[0], "", kind)
    if typing.get_origin(annotation) in (typing.Union, UnionType):
        return any(_means(arg, "", kind) for arg in typing.get_args(annotation))
    return annotation is kind


def _names(text: str) -> set[str]:
    """The last words of the names in an annotation: {'TaskContext', 'None'} of "sm.TaskContext | None"."""
    try:
        nodes = list(ast.walk(ast.parse(text, mode="eval")))
    except SyntaxError:
        return set()
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    return names | {node.attr for node in nodes if isinstance(node, ast.Attribute)}


@functools.lru_cache(256)
def _warn(where: str, name: str, annotation: str) -> None:
    _log.warning(
        "%s: the annotation %s of %r names something that cannot be found at run time (is it imported for type "
        "checkers alone, or defined further down?); it gets JSON as it is, and nothing is built of it",
        where,
        annotation,
        name,
    )
