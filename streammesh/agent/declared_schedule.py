"""Schedules that are declared beside their function: an agent puts them into the mesh when it starts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.declarations.declaration_checks import check_decorator
from streammesh.declarations.declared import Declaration, declared_below
from streammesh.errors import ConfigError, PayloadError, ScheduleNotFound
from streammesh.scheduling.record import ScheduleRecord
from streammesh.scheduling.schedules import ScheduleTerms, task_options, timing
from streammesh.serialization import codec
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import known_only
from streammesh.wire.printable import logger

_log = logger("streammesh.agent")


def check_terms(decorator: str, options: Mapping[str, Any]) -> None:
    """Raises ConfigError for an unknown or unusable option, and for ``@agent.cron`` without its expression."""
    check_decorator(decorator, options.get("cron"))
    known_only(options, ScheduleTerms.__annotations__, f"@agent.{decorator}")
    timing(**options)


def interval(
    unnamed: tuple[object, ...], days: float, hours: float, minutes: float, seconds: float | timedelta
) -> timedelta:
    """That of ``@agent.every``. Raises ConfigError."""
    if unnamed:
        raise ConfigError("@agent.every takes its interval by name: write @agent.every(minutes=5), or seconds=…")
    try:
        span = seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
        return timedelta(days=days, hours=hours, minutes=minutes) + span
    except (TypeError, ValueError, OverflowError) as error:
        raise ConfigError(f"@agent.every takes numbers, such as minutes=5: {error}") from None


@dataclass(frozen=True, slots=True)
class DeclaredSchedule:
    """The schedule ``name`` of a declared function, with the options of `Mesh.schedule`."""

    name: str
    target: Declaration
    options: Mapping[str, Any]

    @staticmethod
    def make(function: Any, name: str | None, decorator: str, options: Mapping[str, Any]) -> DeclaredSchedule:
        """Raises ConfigError for a function that was not declared before."""
        target = declared_below(function, decorator)
        try:
            fields = codec.encode(codec.fields_of(options.get("input") or {}), what="input")
            target.takes.bind(codec.decode(fields, what="input"), "input", target.name)
            target.takes.check_classes(options.get("input") or {}, target.name)
        except PayloadError as error:
            raise ConfigError(
                f"@agent.{decorator} over {target.name}: {error}; give the schedule what the function takes, as in "
                "input={…}"
            ) from None
        task = None if target.kind == "workflow" else target.name
        given = (options.get(one) for one in ("key", "cost", "unique", "debounce"))
        task_options(task, options.get("input") or {}, *given)
        return DeclaredSchedule(check_name(name or target.name, "schedule"), target, options)

    async def put(self, mesh: Mesh, agent: str) -> None:
        """Make it, or change it to what is declared now. The same again changes nothing; a paused one stays paused.
        Raises ConfigError where a live agent of another name declares it for something else."""
        kind = "workflow" if self.target.kind == "workflow" else "task"
        options: dict[str, Any] = {kind: self.target.name, "version": self.target.version, **self.options}
        # Once more where another agent has put it since the look: services start in the same moment.
        while True:
            known = await self._of_another(mesh, agent)
            if known is not None and (known.kind, known.target) != (kind, self.target.name):
                await self._check_free(mesh, agent, known)
            other = known.fields.get("declared", "") if known else ""
            if (await mesh.schedules.put(self.name, **options, declared=agent, replaces=other)).verdict != "taken":
                break
        if known is not None and _terms((await mesh.schedules.read(self.name))[1]) != _terms(known):
            said = "agent=%s has changed the schedule %s, which started %s as %s had put it"
            _log.warning(said, agent, self.name, known.target, known.fields.get("declared", "somebody"))

    async def _of_another(self, mesh: Mesh, agent: str) -> ScheduleRecord | None:
        """The schedule of this name, where somebody else than ``agent`` has put it."""
        try:
            _, known = await mesh.schedules.read(self.name)
        except ScheduleNotFound:
            return None
        return known if known.fields.get("declared") != agent else None

    async def _check_free(self, mesh: Mesh, agent: str, known: ScheduleRecord) -> None:
        owner = known.fields.get("declared")
        for one in await mesh.agents():
            if one.name == owner and self.name in one.schedules:
                raise ConfigError(
                    f"agent {agent} declares the schedule {self.name} for {self.target.name}, and agent {owner} does "
                    f"for {known.target}; give one of them another name=, or end agent {owner} first"
                )


def _terms(record: ScheduleRecord) -> list[Any]:
    return [record.kind, record.target, record.input, *map(record.fields.get, ("cron", "every", "tz"))]
