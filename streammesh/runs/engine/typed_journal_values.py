"""Deserializes journal values to the types that the workflow declares, even after those types have changed.

A value that is invalid on its first read raises an error in the workflow. The error is recorded, and every replay
raises it again. A value that an earlier execution accepted and that is invalid now is a replay mismatch, which the
workflow cannot catch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar

from streammesh.errors import InvalidPayload, PayloadError
from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.made_fields import differs_at, leave_unset, made_fields, not_derived, with_fields
from streammesh.serialization.pydantic_models import makes_defaults
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.text.printable import logger
from streammesh.wire.text_checks import truncated

T = TypeVar("T")

#: The place of the run's input, and the path of its record.
INPUT = "input"
INPUT_DEFAULTS = f"{INPUT}/defaults"

_log = logger("streammesh.agent")


def fitted(
    commands: Commands,
    build: Callable[[Any], T],
    value: Any,
    refused: Callable[[ValueMismatch], Exception] | None = None,
) -> T:
    """Deserialize the value that the current task has just received, as `with_defaults` does.

    Raises InvalidPayload, or the error returned by ``refused``, if the value was never valid. Raises NonDeterminism if
    it once was.
    """
    place = commands.loop.scope.last
    path, typed = f"{place}/unfit", commands.cursor.start.typed
    if path in commands.cursor.known:
        # Even if a release has widened the type, the run has continued without the value.
        message = commands.cursor.known[path]["payload"]
    else:
        try:
            return with_defaults(commands, place, build, value)
        except (ValueMismatch, PayloadError) as invalid:
            message = str(invalid)
    if typed:
        _reserve(commands, "unfit")
        message = message if path in commands.cursor.known else truncated(message)
    error = refused(ValueMismatch(message)) if refused else InvalidPayload(message)
    if typed:
        commands.check_past(path, str(error))
        commands.issue("patched", "unfit", {"payload": message}, None, path)
    raise error


def with_defaults(
    commands: Commands, place: str, build: Callable[[Any], T], value: Any, *, replaced: bool = False
) -> T:
    """Return ``build(value)``, journaling generated fields such as ``field(default_factory=uuid4)``.

    The record is found by the value's ``place`` (`Scope.last` or INPUT), so a release can add or remove such fields. If
    a fork has ``replaced`` the value, it inherits only the fields that are missing and not derived from others.
    """
    if commands.on_read:
        commands.on_read(place, build, value)
    built, path = build(value), f"{place}/defaults"
    if makes_defaults(built):
        _reserve(commands, "defaults")
    elif path not in commands.cursor.known:
        return built
    record = commands.cursor.known.get(path)
    if record is None:
        reused = commands.cursor.retry and commands.cursor.retry.defaults(place)
        made, varying = (reused, "") if reused else made_fields(build, value, built)
        if varying:
            _warn(varying)
        if not made:
            return built
        kept = made
    else:
        kept = record["payload"]
    if not commands.mark(f"has {path}"):
        # An earlier execution, or the original of this fork, continued without the generated fields.
        whole = value
    else:
        commands.issue("patched", "made", {"payload": kept}, None, path)
        old = commands.cursor.fork.old_input if replaced and commands.cursor.fork else None
        kept = kept if old is None else not_derived(build, value, old, kept)
        whole = _with_known(build, value, kept, only_missing=replaced)
    rebuilt = build(whole)
    if varying := differs_at(rebuilt, build(whole)):
        _warn(varying)
    leave_unset(built, rebuilt)
    return rebuilt


def _reserve(commands: Commands, name: str) -> None:
    """Skip one path. In existing journals, the path of a user's step with this name depends on that."""
    commands.path(name)


def _with_known(build: Callable[[Any], Any], value: Any, kept: list[Any], *, only_missing: bool) -> Any:
    """Apply `with_fields`, leaving out the fields that a release has removed."""

    def fits(fields: list[Any]) -> bool:
        try:
            build(with_fields(value, fields, only_missing=only_missing))
        except (ValueMismatch, PayloadError):
            return False
        return True

    return with_fields(
        value, kept if fits(kept) else [field for field in kept if fits([field])], only_missing=only_missing
    )


@lru_cache(256)
def _warn(place: str) -> None:
    _log.warning(
        "%s gets a different value on every replay and cannot be journaled; pass it as the run's input, or use "
        "run.uuid(), run.now() or a step",
        place,
    )
