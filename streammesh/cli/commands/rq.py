"""The `rq` commands, which bridge to RQ, inspect its queues and migrate its jobs and cron files."""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.output import Output
from streammesh.cli.session import Noun, Session, command
from streammesh.errors import ConfigError, InvalidName, StoreUnavailable, TaskNotFound
from streammesh.posix_features import require_posix
from streammesh.text.printable import LINE

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.rq.queues import WaitingJob


@click.group("rq", cls=Noun)
def rq_command() -> None:
    """Bridge to RQ, inspect its queues and migrate its jobs."""


_rq_url = click.option(
    "--rq-url", metavar="URL", envvar="RQ_REDIS_URL", help="Redis URL of RQ (default: the mesh's URL)."
)


@command(
    rq_command,
    epilog="The bridge needs its own queue and its own worker, which uses JSON (rq worker -S json mesh). Example: "
    "streammesh rq bridge reports.build@mesh mails.send@mesh=send-mail",
)
@click.argument("functions", metavar="FUNCTION[@QUEUE][=CAPABILITY]...", nargs=-1, required=True)
@click.option("--name", default="rq-bridge", show_default=True, metavar="NAME", help="Name of the agent.")
@click.option("--slots", type=click.IntRange(1), default=128, show_default=True, metavar="N", help="Concurrent jobs.")
@click.option("--timeout", type=float, default=180.0, show_default=True, metavar="SECONDS", help="Timeout per job.")
@click.option("--retries", type=click.IntRange(0), default=0, metavar="N", help="Number of retries after a failure.")
@click.option("--no-callbacks", is_flag=True, help="Support RQ workers that do not have streammesh installed.")
@_rq_url
@click.option("--burst", is_flag=True, help="Exit when no work is waiting.")
def bridge(
    session: Session,
    functions: tuple[str, ...],
    name: str,
    slots: int,
    timeout: float,
    retries: int,
    no_callbacks: bool,
    rq_url: str | None,
    burst: bool,
) -> int:
    """Run an agent that offers FUNCTION as a capability and executes it on RQ workers."""
    require_posix("`streammesh rq bridge`", "run it in WSL or in a container")
    from streammesh.agent.agent import Agent
    from streammesh.rq.queues import capability_of

    session.log("WARNING" if session.quiet else "INFO", LINE)
    agent = Agent(name, slots=slots)
    for argument in functions:
        rest, _, capability = argument.partition("=")
        function, _, queue = rest.partition("@")
        agent.rq(
            function,
            queue=queue or "default",
            capability=capability or capability_of(function),
            url=rq_url,
            timeout=timeout,
            retries=retries,
            callbacks=not no_callbacks,
        )
    url, namespace = session.settings()
    return agent.run(url, namespace=namespace, burst=burst)


def _prepare_imports() -> None:
    """Make modules in the current directory importable, as --app does, including those that use Django's models."""
    if (here := os.getcwd()) not in sys.path:
        sys.path.insert(0, here)
    if (settings := os.environ.get("DJANGO_SETTINGS_MODULE")) and find_spec("django"):
        try:
            import_module("django").setup()
        except Exception as error:
            raise ConfigError(
                f"cannot set up Django with DJANGO_SETTINGS_MODULE={settings}: {type(error).__name__}: {error}; run "
                "this command in the folder of manage.py"
            ) from error


def _note_options(out: Output, needs: Iterable[tuple[str, str]]) -> None:
    for (capability, options), jobs in Counter(needs).items():
        if options:
            out.note(f"declare {capability} with {options} to run {jobs} job{'s' if jobs != 1 else ''} as RQ does")


def _require_rq() -> None:
    if find_spec("rq") is None:
        raise ConfigError("RQ is not installed: pip install '/path/to/streammesh[rq]'")


def _client(mesh: Mesh, rq_url: str | None) -> Any:
    from streammesh.store.sync_redis_client import blocking_client

    _require_rq()
    client = blocking_client(rq_url or mesh.url)
    click.get_current_context().call_on_close(client.close)
    return client


@command(rq_command, looks=True)
@_rq_url
async def info(mesh: Mesh, out: Output, rq_url: str | None) -> None:
    """Show RQ's queues and the mesh's capabilities."""
    from streammesh.rq.queues import numbers

    client = _client(mesh, rq_url)
    queues = await asyncio.to_thread(numbers, client)
    capabilities = await mesh.status.capabilities()
    of_mesh = ("capability", "waiting", "running", "dead", "agents")
    if out.json:
        counts = [{field: getattr(stats, field) for field in of_mesh} for stats in capabilities]
        out.object({"rq": [asdict(stats) for stats in queues], "mesh": counts})
        return

    def table(items: Iterable[object], title: str, fields: tuple[str, ...]) -> None:
        heads = (title, *map(str.upper, fields[1:]))
        out.table(heads, [tuple(str(getattr(item, field)) for field in fields) for item in items], right=heads[1:])

    if queues:
        table(queues, "RQ QUEUE", ("queue", "waiting", "started", "scheduled", "failed", "finished", "workers"))
    else:
        out.note("no RQ queues on this server; if RQ uses another server, give it with --rq-url")
    if capabilities:
        table(capabilities, "CAPABILITY", of_mesh)


@command(
    rq_command,
    unsafe=False,
    epilog="Each task keeps its job's ID. Jobs that would change, and scheduled and deferred jobs, stay in RQ, and "
    "the exit code is then 1. In a Django project, set DJANGO_SETTINGS_MODULE.",
)
@click.argument("queue")
@click.option("--dry-run", is_flag=True, help="List the jobs without moving them.")
@click.option(
    "--map",
    "maps",
    multiple=True,
    metavar="FUNCTION=CAPABILITY",
    help="Capability for a function's jobs (default: derived from the function name). Repeatable.",
)
@click.option("--trust-pickle", is_flag=True, help="Also read pickled jobs. Unpickling can execute arbitrary code.")
@click.option("--key", metavar="KEY", help="Key of the tasks, if their capability has per-key limits.")
@_rq_url
async def drain(
    mesh: Mesh,
    out: Output,
    queue: str,
    dry_run: bool,
    maps: tuple[str, ...],
    trust_pickle: bool,
    key: str | None,
    rq_url: str | None,
) -> int:
    """Move the waiting jobs of QUEUE into the mesh as tasks."""
    from streammesh.rq.queues import WaitingJob, capability_of, not_yet_queued, take, waiting

    await asyncio.to_thread(_prepare_imports)
    named = dict(_pair(argument) for argument in maps)
    client = _client(mesh, rq_url)

    def capability(found: WaitingJob) -> str:
        return named.get(found.function) or capability_of(found.function)

    loop = asyncio.get_running_loop()

    def enqueue(found: WaitingJob) -> None:
        work = mesh.enqueue(capability(found), dict(found.payload), id=found.id, key=key)
        try:
            asyncio.run_coroutine_threadsafe(work, loop).result()
        except StoreUnavailable:
            out.note(f"job {found.id} has left its queue and may have no task yet; run this command again to move it")
            raise

    def has_task(id: str) -> bool:
        with suppress(TaskNotFound, InvalidName):
            return bool(asyncio.run_coroutine_threadsafe(mesh.task(id).record(), loop).result())
        return False

    if dry_run:
        jobs = iter(await asyncio.to_thread(waiting, client, queue, trust_pickle=trust_pickle, has_task=has_task))
    else:
        jobs = (found for found, _ in take(client, queue, enqueue, trust_pickle=trust_pickle, has_task=has_task))
    moved, stay = [], 0
    while found := await asyncio.to_thread(next, jobs, None):
        _show_job(out, found, capability(found), dry_run)
        if found.problem:
            stay += 1
        else:
            moved.append((capability(found), found.options))
    _note_options(out, moved)
    # Jobs go from the registries to the queue, so a count in this order misses none.
    later = await asyncio.to_thread(not_yet_queued, client, queue)
    if not dry_run and (queued := await asyncio.to_thread(client.llen, f"rq:queue:{queue}")) > stay:
        out.note("more jobs arrived during the drain; run this command again")
        stay = queued
    for registry, ids in later.items():
        stay += len(ids)
        advice = "keep `rq worker --with-scheduler` running"
        if ids:
            out.note(f"{len(ids)} {registry} job{'s stay' if len(ids) != 1 else ' stays'} in RQ; {advice}")
        for id in ids if out.json else ():
            _show_job(out, WaitingJob(id, "", {}, f"is {registry}; {advice}"), "", dry_run)
    out.note(f"{len(moved)} {'would be ' if dry_run else ''}moved, {stay} {'would stay' if dry_run else 'stayed'}")
    return 1 if stay else 0


def _show_job(out: Output, job: WaitingJob, capability: str, dry_run: bool) -> None:
    if out.json:
        fields = {
            "job": job.id,
            "function": job.function,
            "capability": None if job.problem else capability,
            "moved": not (job.problem or dry_run),
            "problem": job.problem or None,
            "options": job.options or None,
        }
        out.lines([fields])
    elif out.quiet:
        out.line(job.id)
    else:
        out.line(f"{job.id}  stays: {job.problem}" if job.problem else f"{job.id}  {job.function} -> {capability}")


def _pair(argument: str) -> tuple[str, str]:
    function, equals, capability = argument.partition("=")
    if not (function and equals and capability):
        raise click.BadParameter(
            f"invalid argument {argument!r}; expected FUNCTION=CAPABILITY, such as reports.build=build-report"
        )
    return function, capability


@command(
    rq_command,
    unsafe=False,
    epilog="FILE is executed, as it is by `rq cron`. In a Django project, set DJANGO_SETTINGS_MODULE.",
)
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--write", is_flag=True, help="Add the schedules. Without this option, they are only listed.")
@click.option(
    "--tz", metavar="ZONE", help="Time zone of the cron expressions. Required unless RQ runs them in UTC on this host."
)
async def import_cron(mesh: Mesh, out: Output, file: Path, write: bool, tz: str | None) -> int:
    """Convert the jobs in an RQ cron file to schedules.

    A schedule fires once per occurrence, regardless of the number of agents.
    """
    _require_rq()
    from streammesh.rq.cron_file import crons
    from streammesh.scheduling.recurrence import zone_of

    zone = zone_of("UTC" if tz is None else tz).key
    await asyncio.to_thread(_prepare_imports)
    found = await asyncio.to_thread(crons, file, zone_given=tz is not None)
    for job in found:
        if write and not job.problem:
            await mesh.schedule(job.name, task=job.task, cron=job.cron, every=job.every, tz=zone, input=job.payload)
        when = f"cron {job.cron!r}" if job.cron else f"every {job.every}s"
        if out.json:
            fields = {
                "schedule": job.name,
                "task": job.task,
                "cron": job.cron,
                "every": job.every,
                "tz": zone,
                "input": dict(job.payload),
                "written": write and not job.problem,
                "problem": job.problem or None,
                "options": job.options or None,
            }
            out.lines([fields])
        else:
            out.line(f"{job.name}  {when}  -> {job.task}" + (f"  left out: {job.problem}" if job.problem else ""))
    _note_options(out, ((job.task, job.options) for job in found))
    bad = sum(bool(job.problem) for job in found)
    out.note(
        f"{(n := len(found) - bad)} schedule{'s' if n != 1 else ''} "
        f"{'written' if write else 'found; --write adds them'}" + (f", {bad} left out" if bad else "")
    )
    return 1 if bad else 0
