"""Failed runs grouped by root cause, with a preview and a report for retrying them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from starlette.requests import Request
from starlette.responses import Response

from streammesh.client.mesh import Mesh
from streammesh.errors import InvalidPayload, RunNotFound
from streammesh.inspection.runs.failed_run_groups import cause_of_run, group_id_of, grouped_runs, pattern_of_cause
from streammesh.inspection.runs.run_listing import RunsListed
from streammesh.runs.bulk_actions import belongs_to_parent, oldest_first, retry_each
from streammesh.runs.record import RunRecord, RunState
from streammesh.runs.retry.reopen import check_retry, retry_run
from streammesh.store.shared_reads import SHARED
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.guard import form_of
from streammesh.web.list_filter import RUN_CONDITIONS, ListFilter
from streammesh.web.pages.bulk_acts import check_typed_count, must_type
from streammesh.wire.times import iso

#: How many of the newest failed runs are grouped.
LOOKED_AT = 500
#: How many runs a group's page shows.
LIMIT = 100
#: The most runs that one request checks or retries. Each costs a read of its journal.
MAX_RETRIED = 1000


@dataclass(slots=True)
class RetryReport:
    """The real or predicted outcome of a retry. `rejected` holds the reasons, and `more` means over `MAX_RETRIED`."""

    retried: list[RunRecord] = field(default_factory=list)
    #: The retried runs in which no step runs again.
    no_steps: list[RunRecord] = field(default_factory=list)
    children: list[RunRecord] = field(default_factory=list)
    rejected: list[str] = field(default_factory=list)
    more: bool = False
    #: The cause that the selected group's runs share.
    cause: str = ""


def _filters(parameters: Mapping[str, str], *names: str) -> ListFilter:
    return ListFilter.of({**parameters, "cursor": ""}, "workflow", *RUN_CONDITIONS, *names)


def _options(filters: ListFilter, cause: str = "") -> list[str]:
    """Return the command-line options that select the same runs."""
    workflow = ["-w", filters.values["workflow"]] if "workflow" in filters.values else []
    return [*workflow, *filters.options(), *(["--error", pattern_of_cause(cause)] if cause else [])]


async def _newest(console: Console, filters: ListFilter) -> RunsListed:
    search = filters.arguments() | {"conditions": filters.conditions()}
    return await console.read(
        ("failed runs", *filters.values.items()),
        lambda: console.mesh.runlist.runs({RunState.FAILED}, filters.values.get("workflow"), LOOKED_AT, **search),
        1.5,
    )


async def listing(console: Console, request: Request) -> Response:
    filters = _filters(request.query_params)
    listed = await _newest(console, filters)
    groups = grouped_runs(listed.runs)
    return await console.page(
        request,
        "failed_runs.html",
        title="Failed runs",
        groups=groups,
        listed=listed,
        filters=filters,
        known=sorted({run.workflow for run in listed.runs}),
        command=command_line("run ls", options=["--state", "failed", *_options(filters)]),
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


async def show(console: Console, request: Request) -> Response:
    filters = _filters(request.query_params)
    listed = await _newest(console, filters)
    group = next((group for group in grouped_runs(listed.runs) if group.id == request.path_params["id"]), None)
    return await console.page(
        request,
        "failed_run_group.html",
        title="Failed runs by cause",
        group=group,
        limit=LIMIT,
        listed=listed,
        filters=filters,
        status=200 if group else 404,
        command=command_line("run retry", options=[*_options(filters, group.cause), "--dry-run"]) if group else "",
    )


def _matches(mesh: Mesh, filters: ListFilter) -> AsyncGenerator[list[RunRecord]]:
    """Yield the failed runs that the filters select, in batches. `ids` are the selected rows of a list."""
    search, conditions = filters.arguments(), filters.conditions()
    del search["cursor"]

    async def selected() -> AsyncGenerator[list[RunRecord]]:
        for id in dict.fromkeys(filters.values["ids"].split()):
            with suppress(RunNotFound):
                run = await mesh.journal.head(id, archive=False)
                yield [run] if run.state == "failed" and conditions.met_by(run.fields) else []

    if "ids" in filters.values:
        return selected()
    return mesh.runlist.every({RunState.FAILED}, filters.values.get("workflow"), conditions=conditions, **search)


async def _retry_matches(mesh: Mesh, filters: ListFilter, retry: Callable[[RunRecord], Awaitable[str]]) -> RetryReport:
    """Call `retry` for the oldest failed runs that match the filters, except those that belong to a parent."""
    report, group = RetryReport(), filters.values.get("group")
    found: list[RunRecord] = []
    async with aclosing(_matches(mesh, filters)) as pages:
        async for page in pages:
            for run in page:
                if group is None or group_id_of(run) == group:
                    (report.children if belongs_to_parent(run) else found).append(run)
            if len(found) > MAX_RETRIED:
                # The oldest runs go first, so that a second request keeps the order of each key.
                report.more, found = True, oldest_first(found)[:MAX_RETRIED]
    if group and (members := found or report.children):
        report.cause = cause_of_run(members[0])
    async for run, reply in retry_each(found, retry):
        verdict, _, about = reply.partition(" ")
        if verdict == "ok":
            report.retried.append(run)
            report.no_steps += [run] if about == "nothing" else []
        elif verdict == "rejected":
            report.rejected.append(about)
    return report


async def _report_page(
    console: Console, request: Request, filters: ListFilter, report: RetryReport, pinned: ListFilter | None = None
) -> Response:
    """Render a report. A preview has `pinned`, the filters that its form sends."""
    # Without its cause, a group's command would select other groups too.
    known = report.cause or "group" not in filters.values
    ids = [run.id for run in report.retried] if "ids" in filters.values else []
    selection = (_options(filters, report.cause) or ["--all"]) if known and "ids" not in filters.values else []
    command = command_line("run retry", *ids, options=[*selection, *["--dry-run"] * bool(pinned)])
    return await console.page(
        request,
        "retry_report.html",
        title="Retry failed runs",
        report=report,
        filters=filters,
        pinned=pinned,
        typed=must_type(len(report.retried)),
        limit=MAX_RETRIED,
        command=command if ids or selection else "",
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


async def preview(console: Console, request: Request) -> Response:
    """Show which runs a retry would reopen, reject or leave to their parents."""
    mesh, filters = console.mesh, _filters(request.query_params, "group", "ids")

    async def check() -> tuple[RetryReport, ListFilter]:
        # The cache would keep refreshing every journal that the check reads.
        SHARED.set(None)
        # Later failures are not in the preview. This also keeps a form that is sent twice from retrying a run twice.
        now = iso(await mesh.status.now_ms() + 1)
        pinned = ListFilter({**filters.values, "ended_until": min(now, filters.conditions().ended_until or now)})
        return await _retry_matches(mesh, pinned, lambda run: check_retry(mesh.journal, run.id)), pinned

    return await _report_page(console, request, filters, *await console.read(("retry", *filters.values.items()), check))


async def retry_all(console: Console, request: Request) -> Response:
    form, mesh, by = dict(form_of(request)), console.mesh, console.by(request)
    check_typed_count(form)
    filters = _filters(form, "group", "ids")
    if "ended_until" not in filters.values:
        raise InvalidPayload(
            "nothing was done, because the retry was not confirmed from its preview page; open the preview, and "
            "confirm the retry there"
        )
    try:
        report = await _retry_matches(mesh, filters, lambda run: retry_run(mesh.journal, run.id, by))
    finally:
        console.forget()
    return await _report_page(console, request, filters, report)


async def retry_one(console: Console, request: Request, id: str) -> Response:
    """Retry the run of a run page. A warning gets its own page, because a notice disappears after a few seconds."""
    run = await console.mesh.journal.head(id)
    verdict, _, about = (await retry_run(console.mesh.journal, id, console.by(request))).partition(" ")
    child, no_steps = belongs_to_parent(run), about == "nothing"
    if verdict != "ok" or not (child or no_steps):
        return console.done(request, "reopened" if verdict == "ok" else verdict)
    console.forget()
    return await console.page(
        request, "retry_warning.html", title=f"Retrying run {id}", run=run, child=child, no_steps=no_steps
    )
