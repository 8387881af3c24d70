"""Reads an RQ cron file, and decides which of its jobs fire at the same times as schedules."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from rq.cron import CronJob, CronScheduler, croniter  # type: ignore[attr-defined]  # the parser that RQ uses
from rq.utils import parse_timeout

from streammesh.errors import ConfigError
from streammesh.rq.job_conversion import Unconvertible, capability_options, check_features, payload_of
from streammesh.rq.queues import capability_of
from streammesh.scheduling.recurrence import Recurrence
from streammesh.scheduling.schedules import timing
from streammesh.wire.names import check_name


@dataclass(slots=True)
class Cron:
    """A job from an RQ cron file. ``every`` is in seconds. ``problem`` explains why it cannot become a schedule."""

    name: str
    task: str
    cron: str | None
    every: int | None
    payload: Mapping[str, Any]
    problem: str = ""
    #: The arguments of ``agent.capability`` that keep the job's behavior.
    options: str = ""


def crons(file: Path, *, zone_given: bool) -> list[Cron]:
    """Return the jobs of an RQ cron file. Without a zone, they must keep their times in UTC. Raises `ConfigError`."""
    found: dict[str, Cron] = {}
    for given in _registrations(file):
        task = capability_of(f"{given['func'].__module__}.{given['func'].__name__}")
        name = base = capability_of(given.get("name") or task)
        number = 1
        while name in found:
            number += 1
            name = f"{base}-{number}"
        cron = found[name] = Cron(name, task, given["cron"] or None, given["interval"] or None, {})
        try:
            _convert(cron, given, zone_given)
        except (Unconvertible, ConfigError) as error:
            cron.problem = str(error)
    return [*found.values()]


def _registrations(file: Path) -> list[dict[str, Any]]:
    """Execute the file and return the arguments of its calls to ``rq.cron.register``."""
    if not file.is_file():
        raise ConfigError(f"there is no file {file}; pass the path of an RQ cron file")
    found: list[dict[str, Any]] = []
    unused: Any = SimpleNamespace(connection_pool=None)
    scheduler: Any = CronScheduler(connection=unused, logging_level=logging.CRITICAL)
    # RQ's own method drops the jobs that it rejects.
    scheduler.register = lambda **given: found.append(given)
    # RQ imports a relative path as a module, which a file with relative imports needs.
    in_package = len(file.parts) > 1 and all(map(str.isidentifier, file.with_suffix("").parts))
    try:
        scheduler.load_config_from_file(str(file if in_package else file.resolve()))
    except Exception as error:
        raise ConfigError(f"{file} cannot be read as an RQ cron file: {error}") from error
    return found


def _convert(cron: Cron, given: dict[str, Any], zone_given: bool) -> None:
    try:
        job = CronJob(**given)
    except Exception as error:
        raise Unconvertible(f"RQ does not run it either ({error}); correct it in the file") from None
    check_features(job.job_options)
    cron.payload = payload_of(job.func, job.args, job.kwargs)
    check_name(cron.name, "schedule")
    check_name(cron.task, "capability")
    # RQ's sixth field gives the second.
    if len(fields := (cron.cron or "").split()) == 6:
        cron.cron = " ".join([fields[5], *fields[:5]])
    recurrence, _, _ = timing(cron=cron.cron, every=cron.every)
    if job.cron:
        _check_times(recurrence, job, zone_given)
    cron.options = capability_options(parse_timeout(job.job_options.get("job_timeout")))


def _check_times(recurrence: Recurrence, job: CronJob, zone_given: bool) -> None:
    """Compare the next occurrences after moments in the coming two years. Raises `Unconvertible` if they differ."""
    expression, moment, zone_differs = croniter(job.cron), int(time.time()), False
    end = moment + 2 * 366 * 86400
    while moment < end:
        ours = (recurrence.first_after(moment * 1000) or 0) // 1000
        if ours != (theirs := int(expression.get_next(float, moment))):
            raise Unconvertible(
                f"{'only a schedule' if ours < theirs else 'only RQ'} would fire at "
                f"{datetime.fromtimestamp(min(ours, theirs), UTC):%a %Y-%m-%d %H:%M:%S}, because their cron syntax "
                "differs; write the expression with lists, such as 1,3,5, instead of steps and ranges"
            )
        # Around a change of the clocks, RQ and schedules have their own rules.
        if not zone_given and time.localtime(ours - 86400).tm_gmtoff == time.localtime(ours + 86400).tm_gmtoff:
            job.set_enqueue_time(datetime.fromtimestamp(moment, UTC))
            zone_differs |= job.next_enqueue_time != datetime.fromtimestamp(ours, UTC)
        # This step reaches every day, at changing times.
        moment = max(ours, moment + 83_003)
    if zone_differs:
        raise Unconvertible("RQ runs it in local time, not in UTC; pass that zone, as in --tz America/New_York")
