"""Handlers: the function of a capability, how a payload becomes its arguments, and the outcome of a failure."""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import timedelta
from importlib.util import find_spec
from typing import Any, Concatenate, Literal, ParamSpec, Protocol, TypedDict, TypeVar, overload

import tenacity

from streammesh.declarations.declaration_checks import check_function, is_async, is_generator, signature_of
from streammesh.declarations.declared import DeclaredFunction
from streammesh.declarations.signature import Arguments, annotation_of, check_unions
from streammesh.errors import ConfigError
from streammesh.handlers.around import ThreadHook
from streammesh.handlers.context import TaskContext
from streammesh.handlers.retry_delay import DEFAULT_WAIT
from streammesh.registry.a2a_card import Skill
from streammesh.wire import option_checks
from streammesh.wire.names import check_name
from streammesh.wire.text_checks import is_text

__all__ = [
    "SHADOWED",
    "BatchOptions",
    "Handler",
    "Isolation",
    "Options",
    "TaskDecorator",
    "declaring",
    "is_shadowed",
    "place",
]


Isolation = Literal["inline", "thread", "process", "rq"]
P = ParamSpec("P")
R = TypeVar("R")
G = TypeVar("G", bound=AsyncIterator[Any] | Iterator[Any])


class BatchOptions(TypedDict, total=False):
    """The options that all handlers have, as in `Agent.capability`."""

    retries: int
    retry: tenacity.BaseRetrying | None
    retention: float | timedelta | None
    version: int
    metadata: Mapping[str, str] | None
    limits: Iterable[str]
    fair: bool


class Options(BatchOptions, total=False):
    """The options of a capability, as in `Agent.capability`."""

    timeout: float | timedelta | None
    isolation: Isolation | None
    memory: int | None
    result: Callable[[list[Any]], Any] | None


#: The most characters of a capability's metadata, names and values together: every heartbeat carries them.
METADATA = 1024

#: The shortest timeout, in seconds: the resolution of a loop's clock.
SHORTEST_TIMEOUT = 0.001

#: The most parts of a retry policy that are checked.
LARGEST_POLICY = 1000

#: The least bytes of address space that a handler's process can be limited to: an interpreter with streammesh takes
#: half of it.
LEAST_MEMORY = 256 * 1024 * 1024


#: Set while a module is only loaded, by a worker process or for `--app`: the handlers that are declared there.
declaring: ContextVar[list[Handler] | None] = ContextVar("streammesh_declaring", default=None)


class TaskDecorator(Protocol):
    """The decorator of `Agent.capability`: it declares a function. A TaskContext comes first, or has a default: callers
    do not give it."""

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[TaskContext, P], Coroutine[Any, Any, R]], /
    ) -> DeclaredFunction[Callable[Concatenate[TaskContext, P], Coroutine[Any, Any, R]], P, R]: ...
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> DeclaredFunction[Callable[P, Coroutine[Any, Any, R]], P, R]: ...
    # Of a generator the result is a list, or made by `result=`.
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[TaskContext, P], G], /
    ) -> DeclaredFunction[Callable[Concatenate[TaskContext, P], G], P, Any]: ...
    @overload
    def __call__(self, function: Callable[P, G], /) -> DeclaredFunction[Callable[P, G], P, Any]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[TaskContext, P], R], /
    ) -> DeclaredFunction[Callable[Concatenate[TaskContext, P], R], P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> DeclaredFunction[Callable[P, R], P, R]: ...


@dataclass(frozen=True, slots=True)
class Handler:
    """A capability and the function behind it."""

    capability: str
    function: Callable[..., Any]
    isolation: Isolation
    timeout: float | None
    retention: float | None
    policy: tenacity.BaseRetrying | None
    asynchronous: bool
    takes: Arguments
    skill: Skill
    memory: int | None = None
    #: Whether the function is a generator; then ``result`` makes the result of the list of its parts.
    yields: bool = False
    result: Callable[[list[Any]], Any] | None = None
    limits: tuple[str, ...] = ()
    fair: bool = False
    #: Slots of its own, for a batch; 0 where its tasks run in those of the agent.
    slots: int = 0
    #: For a batch: takes the function with which the batch changes the number of those slots.
    bind_slots: Callable[[Callable[[int], None]], None] | None = None
    #: The name of the agent that has declared it: a module may have several, each with this capability.
    agent: str = ""
    #: The `Agent.around_thread` hooks, set only for a call in another process.
    thread_hooks: tuple[ThreadHook, ...] = ()

    @staticmethod
    def make(
        capability: str,
        function: Callable[..., Any],
        *,
        retries: int = 0,
        retry: tenacity.BaseRetrying | None = None,
        timeout: float | timedelta | None = None,
        isolation: Isolation | None = None,
        retention: float | timedelta | None = None,
        memory: int | None = None,
        version: int = 1,
        metadata: Mapping[str, str] | None = None,
        result: Callable[[list[Any]], Any] | None = None,
        limits: Iterable[str] = (),
        fair: bool = False,
        gives: Collection[Any] = (),
    ) -> Handler:
        """Check a handler when it is declared; ``gives`` are the types that lifespans yield. Raises ConfigError with
        the mistake and the correct form."""
        capability = check_name(capability, "capability")
        where = f"capability {capability!r}"
        check_function(where, function, yields=None)
        asynchronous, yields = is_async(function), is_generator(function)
        isolation = _isolation(where, isolation, asynchronous=asynchronous)
        policy = _policy(where, retries, retry)
        seconds = option_checks.seconds
        timeout = None if timeout is None else seconds(timeout, f"{where}: timeout", least=SHORTEST_TIMEOUT)
        retention = None if retention is None else seconds(retention, f"{where}: retention")
        skill = _skill(where, version, metadata or {})
        takes = Arguments.of(where, function, context=TaskContext, gives=gives)
        _check_result(where, function)
        check_unions(where, function, takes)
        if isolation == "rq" and find_spec("rq") is None:
            raise ConfigError(f"{where}: isolation='rq' needs RQ: pip install '/path/to/streammesh[rq]'")
        if isolation in ("process", "rq"):
            _can_be_loaded(where, isolation, function)
        if memory is not None:
            _can_limit(where, isolation, memory)
        _fits_apart(where, isolation, takes, yields=yields)
        if result is not None:
            _makes_result(where, result, yields=yields)
        return Handler(
            capability,
            function,
            isolation,
            timeout,
            retention,
            policy,
            asynchronous,
            takes,
            skill,
            memory,
            yields,
            result,
            tuple(option_checks.several(limits, f"{where}: limits")),
            option_checks.switch(fair, f"{where}: fair"),
        )

    def declared_by(self, agent: str) -> Handler:
        """The same as one of ``agent``; a process that only loads the module finds it in `declaring`."""
        handler = replace(self, agent=agent)
        if (loading := declaring.get()) is not None:
            loading.append(handler)
        return handler

    def bind(self, payload: dict[str, Any]) -> dict[str, Any]:
        """The keyword arguments in ``payload``. Raises InvalidPayload when it does not fit."""
        return self.takes.bind(payload, "payload", self.capability)

    @property
    def apart(self) -> bool:
        """Whether it runs in a process of its own."""
        return self.isolation in ("process", "rq")

    def usage(self) -> str:
        """The parameters in one line."""
        return self.takes.usage()

    def card(self) -> dict[str, str]:
        """The fields of the capability's hash."""
        doc = (inspect.getdoc(self.function) or "").strip().partition("\n")[0]
        fields = {"takes": self.usage(), "isolation": self.isolation}
        if doc:
            fields["description"] = doc[:200]
        if self.timeout:
            fields["timeout"] = str(self.timeout)
        return fields


def _isolation(where: str, isolation: Isolation | None, *, asynchronous: bool) -> Isolation:
    """Where the function runs, by default on the loop or in a thread."""
    isolation = isolation or ("inline" if asynchronous else "thread")
    if isolation not in ("inline", "thread", "process", "rq"):
        raise ConfigError(
            f"{where}: isolation={isolation!r} is not known; expected 'inline', 'thread', 'process' or 'rq'"
        )
    if isolation == "inline" and not asynchronous:
        raise ConfigError(
            f"{where}: a plain def cannot run inline, it would stop the whole agent; leave isolation out, or use async "
            "def"
        )
    if isolation == "thread" and asynchronous:
        raise ConfigError(
            f"{where}: an async def runs on the loop; leave isolation out, or use 'process', or a plain def"
        )
    return isolation


def _policy(where: str, retries: int, retry: tenacity.BaseRetrying | None) -> tenacity.BaseRetrying | None:
    """The retry policy; None for none."""
    if retries and retry is not None:
        raise ConfigError(
            f"{where}: retries= and retry= are both given; put stop_after_attempt into the policy instead"
        )
    retries = option_checks.whole(retries, f"{where}: retries")
    if retry is not None:
        _check_policy(where, retry)
        return retry
    if not retries:
        return None
    return tenacity.Retrying(
        stop=tenacity.stop_after_attempt(retries + 1),
        wait=DEFAULT_WAIT,
        # Not only an Exception: everything that a handler raises is a failure of its task.
        retry=tenacity.retry_if_exception_type(BaseException),
    )


#: A policy has one of these where tenacity calls no function.
_NO_HOOK = (None, tenacity.before_nothing, tenacity.after_nothing)
_PARTS = {"stop": "stop_after_attempt(3)", "wait": "wait_fixed(5)", "retry": "retry_if_exception_type(OSError)"}


def _check_policy(where: str, retry: Any) -> None:
    cure = "give retry=tenacity.Retrying(stop=…, wait=…, retry=…), or retries=N for N more attempts"
    if isinstance(retry, type):
        raise ConfigError(f"{where}: retry= is the class {retry.__name__}, not a policy made of it; {cure}")
    if isinstance(retry, int):
        raise ConfigError(f"{where}: retry={retry!r} is a number; did you mean retries={int(retry)}? Else {cure}")
    if not isinstance(retry, tenacity.BaseRetrying):
        hint = " (tenacity.retry is a decorator: the server does the waiting here, not the function)"
        raise ConfigError(f"{where}: retry={retry!r} is no policy{hint if callable(retry) else ''}; {cure}")
    called = {name: getattr(retry, name) for name in ("before", "after", "before_sleep", "retry_error_callback")}
    if hooks := [name for name, hook in called.items() if hook not in _NO_HOOK]:
        raise ConfigError(
            f"{where}: retry= has {hooks[0]}=…, which nobody calls: the server does the waiting; leave it out (the "
            "agent's log has a line for each attempt that fails), or catch the error in the function"
        )
    for name, example in _PARTS.items():
        part = getattr(retry, name)
        misplaced = _is_of_tenacity(part) and isinstance(part, tenacity.wait.wait_base) != (name == "wait")
        misplaced |= name == "retry" and isinstance(part, tenacity.stop.stop_base)
        if isinstance(part, type) or not callable(part) or misplaced:
            raise ConfigError(f"{where}: retry= has {name}={part!r:.80}; expected one such as tenacity.{example}")
    waiting: list[Any] = [retry.retry, retry.stop, retry.wait]
    for _ in range(LARGEST_POLICY):
        if not waiting:
            return
        part = waiting.pop()
        if is_async(part):
            raise ConfigError(f"{where}: retry= asks an async def, {part!r}, which nobody awaits; make it a plain def")
        if isinstance(part, tenacity.retry_if_result | tenacity.retry_if_not_result):
            raise ConfigError(
                f"{where}: retry= asks about the result, and a result is final; raise Retry(after=…) in the function "
                "for one that is not good enough"
            )
        if _is_of_tenacity(part):
            _check_arguments(where, part)
        waiting += part if isinstance(part, list | tuple) else vars(part).values() if _is_of_tenacity(part) else ()


def _check_arguments(where: str, part: Any) -> None:
    """tenacity takes any, such as a text from the environment, and would fail with the first task that does."""
    name = type(part).__name__
    if isinstance(count := getattr(part, "max_attempt_number", getattr(part, "max_delay", 0)), str | None):
        raise ConfigError(f"{where}: retry= has {name}({count!r:.80}); expected a number, as by int(…)")
    if isinstance(kind := getattr(part, "predicate", None), type) and issubclass(kind, BaseException):
        raise ConfigError(f"{where}: {name} of retry= takes a function; write retry_if_exception_type({kind.__name__})")
    try:
        isinstance(None, getattr(part, "exception_types", getattr(part, "exception_cause_types", ())))
    except TypeError:
        raise ConfigError(f"{where}: {name} of retry= takes a class of errors, or a tuple of them") from None


def _is_of_tenacity(part: object) -> bool:
    return type(part).__module__.partition(".")[0] == "tenacity"


def _skill(where: str, version: int, metadata: Mapping[str, str]) -> Skill:
    option_checks.whole(version, f"{where}: version", least=1)
    if not isinstance(metadata, Mapping):
        raise ConfigError(f"{where}: metadata={metadata!r} is not usable; expected a dict of texts")
    if not all(is_text(word) for pair in metadata.items() for word in pair):
        raise ConfigError(f"{where}: metadata={metadata!r} is not usable; expected names and values that are texts")
    if sum(len(name) + len(value) for name, value in metadata.items()) > METADATA:
        raise ConfigError(
            f"{where}: its metadata is too long; {METADATA} characters are allowed, it travels with every beat"
        )
    return Skill(version, dict(metadata))


def place(function: Callable[..., Any]) -> str:
    """The name by which another process finds a function: ``module:qualified name``."""
    return f"{function.__module__}:{function.__qualname__}"


def is_shadowed(function: Callable[..., Any]) -> bool:
    """Whether its `place` leads to another object: `functools.wraps` gives a wrapper the name of what it wraps."""
    found: Any = sys.modules.get(function.__module__)
    for name in function.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is not None and found != function


#: For a function that `is_shadowed`, and that the import of its module does not declare.
SHADOWED = (
    "that name leads to another function than the declared one, as where a decorator is applied later; write a def "
    "with its decorators at the top of a module, and declare that"
)


def _is_imported(module: str) -> bool:
    """Whether the code at the top of ``module`` is being executed."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    return any(frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == module for frame in frames)


def _can_be_loaded(where: str, isolation: str, function: Callable[..., Any]) -> None:
    if sys.platform == "win32":
        raise ConfigError(f"{where}: isolation={isolation!r} needs Linux or macOS; leave isolation out")
    name = getattr(function, "__qualname__", "")
    bound = getattr(function, "__self__", None)
    if name and "<" not in name and (bound is None or isinstance(bound, type)):
        if is_shadowed(function) and not _is_imported(function.__module__):
            raise ConfigError(
                f"{where}: with isolation={isolation!r} another process imports {place(function)}, and {SHADOWED}"
            )
        main = sys.modules.get("__main__")
        if function.__module__ != "__main__" or getattr(main, "__spec__", None) or hasattr(main, "__file__"):
            return
        raise ConfigError(
            f"{where}: with isolation={isolation!r} another process imports the function, and what was typed into a "
            f"prompt it cannot; write {name} into a module"
        )
    raise ConfigError(
        f"{where}: with isolation={isolation!r} another process imports the function, so it has to be a def at the top "
        f"of a module; {getattr(function, '__module__', '?')}:{name or type(function).__name__} is not"
    )


def _fits_apart(where: str, isolation: str, takes: Arguments, *, yields: bool) -> None:
    """Refuse what another process cannot have."""
    if takes.injected and isolation in ("process", "rq"):
        raise ConfigError(
            f"{where}: a handler in a process of its own cannot take what a lifespan yields ({takes.injected[0][0]}); "
            "use a thread, or leave it out"
        )
    if isolation == "rq" and (takes.context or yields):
        what = "take a TaskContext" if takes.context else "yield parts of its result"
        raise ConfigError(f"{where}: a handler that RQ runs cannot {what}; use isolation='process', or leave it out")


def _check_result(where: str, function: Callable[..., Any]) -> None:
    if annotation_of(function, signature_of(function).return_annotation) in (bytes, bytearray):
        raise ConfigError(f"{where}: it returns bytes, which JSON has not; return base64.b64encode(…).decode()")


def _makes_result(where: str, result: Any, *, yields: bool) -> None:
    if not yields:
        raise ConfigError(f"{where}: result= is for a handler that yields; this one returns its result: leave it out")
    if not callable(result) or is_async(result) or is_generator(result):
        raise ConfigError(f"{where}: result={result!r:.80} is not usable; expected a def of one list, such as ''.join")


def _can_limit(where: str, isolation: str, memory: int) -> None:
    if type(memory) is not int or memory < LEAST_MEMORY:
        raise ConfigError(
            f"{where}: memory={memory!r} is not usable; expected bytes, {LEAST_MEMORY} (256 MiB) or more, such as 512 "
            "* 1024**2"
        )
    if isolation not in ("process", "rq"):
        raise ConfigError(
            f"{where}: memory= limits a process of the handler's own; add isolation='process', or leave memory out"
        )
