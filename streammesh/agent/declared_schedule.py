"""Schedules declared with `Agent.cron` and `Agent.every`, which an agent stores in the mesh at startup."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from streammesh.declarations.declaration_checks import check_decorator
from streammesh.declarations.declared import Declaration, declared_below
from streammesh.errors import ConfigError, PayloadError, ScheduleNotFound
from streammesh.scheduling.record import ScheduleRecord
from streammesh.scheduling.schedules import ScheduleTerms, task_options, timing
from streammesh.serialization import codec
from streammesh.text.printable import logger
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import known_only

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh

_log = logger("streammesh.agent")


def check_terms(decorator: str, options: Mapping[str, Any]) -> None:
    """Raise ConfigError for an unknown or invalid option, or for ``@agent.cron`` without an expression."""
    check_decorator(decorator, options.get("cron"))
    known_only(options, ScheduleTerms.__annotations__, f"@agent.{decorator}")
    timing(**options)


def interval(
    unnamed: tuple[object, ...], days: float, hours: float, minutes: float, seconds: float | timedelta
) -> timedelta:
    """Return the interval given to ``@agent.every``. Raises ConfigError."""
    if unnamed:
        raise ConfigError(
            f"@agent.every takes keyword arguments, but got the positional argument {unnamed[0]!r:.80}; name the "
            "unit, as in @agent.every(minutes=5)"
        )
    try:
        span = seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
        return timedelta(days=days, hours=hours, minutes=minutes) + span
    except (TypeError, ValueError, OverflowError):
        units = {"days": days, "hours": hours, "minutes": minutes, "seconds": seconds}
        given = ", ".join(f"{unit}={value!r:.40}" for unit, value in units.items() if value != 0)
        raise ConfigError(f"invalid interval {given}; @agent.every takes numbers, such as minutes=5") from None


@dataclass(frozen=True, slots=True)
class DeclaredSchedule:
    """A schedule for a declared function, with the options of `Mesh.schedule`."""

    name: str
    target: Declaration
    options: Mapping[str, Any]

    @staticmethod
    def make(function: Any, name: str | None, decorator: str, options: Mapping[str, Any]) -> DeclaredSchedule:
        """Validate the schedule. Raises ConfigError if the function is undeclared or the input is invalid."""
        target = declared_below(function, decorator)
        try:
            fields = codec.encode(codec.fields_of(options.get("input") or {}), what="input")
            target.takes.bind(codec.decode(fields, what="input"), "input", target.name)
            target.takes.check_classes(options.get("input") or {}, target.name)
        except PayloadError as error:
            raise ConfigError(
                f"@agent.{decorator} on {target.name}: {error}; pass the function's arguments as input={{…}}"
            ) from None
        task = None if target.kind == "workflow" else target.name
        task_options(task, options.get("input") or {}, options)
        if input := options.get("input"):
            options = {**options, "input": target.takes.typed(codec.fields_of(input), target.name)}
        return DeclaredSchedule(check_name(name or target.name, "schedule"), target, options)

    async def put(self, mesh: Mesh, agent: str, *, restore: bool = False) -> None:
        """Create or update the schedule. This is idempotent, and a paused schedule stays paused.

        With ``restore``, a schedule that someone else has just written or removed is left alone.
        Raises ConfigError if a live agent with a different name declares the schedule for another target.
        """
        kind = "workflow" if self.target.kind == "workflow" else "task"
        options: dict[str, Any] = {kind: self.target.name, "version": self.target.version, **self.options}
        # Retry if another agent wrote the schedule after the read. Services often start simultaneously.
        while True:
            known = await self._read_if_foreign(mesh, agent)
            if known is not None and (known.kind, known.target) != (kind, self.target.name):
                await self._check_no_conflict(mesh, agent, known)
            other = known.fields.get("declared", "") if known else ""
            written = await mesh.schedules.put(self.name, **options, declared=agent, replaces=other, restore=restore)
            if written.verdict != "taken":
                break
            if restore:
                return
        if known is not None and _terms((await mesh.schedules.read(self.name))[1]) != _terms(known):
            message = "agent=%s changed the schedule %s, which previously started %s and was set by %s"
            _log.warning(message, agent, self.name, known.target, known.fields.get("declared", "a client"))

    async def _read_if_foreign(self, mesh: Mesh, agent: str) -> ScheduleRecord | None:
        """Return the stored schedule, unless it is missing or ``agent`` declared it."""
        try:
            _, known = await mesh.schedules.read(self.name)
        except ScheduleNotFound:
            return None
        return known if known.fields.get("declared") != agent else None

    async def _check_no_conflict(self, mesh: Mesh, agent: str, known: ScheduleRecord) -> None:
        owner = known.fields.get("declared")
        for peer in await mesh.agents():
            if peer.name == owner and self.name in peer.schedules:
                raise ConfigError(
                    f"agent {agent} declares the schedule {self.name} for {self.target.name}, but agent {owner} "
                    f"declares it for {known.target}; give one of the schedules another name=, or stop agent {owner} "
                    "first"
                )


def _terms(record: ScheduleRecord) -> list[Any]:
    return [record.kind, record.target, record.input, *map(record.fields.get, ("cron", "every", "tz"))]
