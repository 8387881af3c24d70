"""Decides whether an RQ job behaves the same as a task, and builds the task's payload."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import Arguments
from streammesh.errors import ConfigError
from streammesh.handlers.context import TaskContext
from streammesh.serialization import codec

#: A field of a job or an option of a cron job -> what a task would lose.
_FEATURES = {
    "success_callback_name": "on_success",
    "failure_callback_name": "on_failure",
    "stopped_callback_name": "on_stopped",
    "webhooks": "webhooks",
    "repeats_left": "repeats",
    "meta": "meta",
    "ttl": "ttl",
    "group_id": "group",
    "rate_limit_key": "rate limit",
}


class Unconvertible(Exception):
    """The job would fail or behave differently as a task. The message says why."""


def check_features(fields: Mapping[str, Any]) -> None:
    """Raise `Unconvertible` if the job uses a feature that its task would not have."""
    if lost := [feature for field, feature in _FEATURES.items() if fields.get(field)]:
        raise Unconvertible(f"would lose its {' and '.join(lost)}; let RQ run it")


def capability_options(timeout: float | None, retries: int | None = None, intervals: Sequence[int] = ()) -> str:
    """Return the arguments of ``agent.capability`` that match a job's timeout and retries."""
    from rq import Queue

    # RQ stops a job at its timeout, which a thread cannot do.
    options = [] if timeout == -1 else [f'timeout={timeout or Queue.DEFAULT_TIMEOUT}, isolation="process"']
    if retries and any(intervals):
        waits = ", ".join(f"wait_fixed({seconds})" for seconds in intervals)
        options.append(f"retry=Retrying(stop=stop_after_attempt({retries + 1}), wait=wait_chain({waits}))")
    elif retries:
        options.append(f"retries={retries}")
    return ", ".join(options)


def find_function(name: str) -> Callable[..., Any] | None:
    """Import a job's function. Return None if its package is not installed here. Raises `Unconvertible`."""
    try:
        if find_spec(name.partition(".")[0]) is None:
            return None
        module, _, attribute = name.rpartition(".")
        try:
            function: Callable[..., Any] = resolve_name(name)
        except AttributeError:
            # The dotted form finds static methods, but hides the ImportError of a submodule.
            function = resolve_name(f"{module}:{attribute}")
    except (Exception, SystemExit) as error:
        raise Unconvertible(f"its function cannot be imported: {type(error).__name__}: {error}") from None
    return function


def payload_of(function: Callable[..., Any] | None, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the payload with which ``function`` gets the same arguments from an agent. Raises `Unconvertible`."""
    if function is None and args:
        raise Unconvertible("has positional arguments, and its function cannot be imported to name them")
    try:
        takes = None if function is None else _parameters(function, needed=bool(args))
        payload = _named(function, takes, args, kwargs) if function and takes else dict(kwargs)
        received = codec.decode_object(codec.encode(codec.fields_of(payload)))
        received = takes.bind(received, "payload", "its function") if takes else received
    except Exception as error:
        # The name may now refer to anything, such as a Django task. That must not stop the other jobs.
        raise Unconvertible(str(error) or type(error).__name__) from None
    for name, value in payload.items():
        if not _unchanged(value, received[name]):
            raise Unconvertible(
                f"its argument {name!r} ({type(value).__name__}) would change in JSON; let RQ run it, or annotate "
                "the parameter if its type is missing"
            )
    return payload


def _parameters(function: Callable[..., Any], *, needed: bool) -> Arguments | None:
    try:
        return Arguments.of("its function", function, context=TaskContext)
    except ConfigError:
        if needed:
            raise
        # No agent can declare this function, so another handler gets the keyword arguments.
        return None


def _named(
    function: Callable[..., Any], takes: Arguments, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    names = [name for name in signature_of(function).parameters if name in takes.allowed][: len(args)]
    if len(names) < len(args) or kwargs.keys() & names:
        raise Unconvertible("has positional arguments that cannot be named")
    return {**dict(zip(names, args, strict=True)), **kwargs}


def _unchanged(sent: Any, received: Any) -> bool:
    """Compare the types too, because an enum member equals its value, and a time equals itself in any zone."""
    if type(sent) is not type(received):
        return type(sent) is int and type(received) is float and sent == received
    if isinstance(sent, dict):
        return _unchanged([*sent.items()], [*received.items()])
    if isinstance(sent, list | tuple):
        return len(sent) == len(received) and all(map(_unchanged, sent, received))
    return bool(sent == received) and str(getattr(sent, "tzinfo", "")) == str(getattr(received, "tzinfo", ""))
