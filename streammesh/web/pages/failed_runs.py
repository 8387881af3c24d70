"""Failed runs grouped by root cause, with a preview and a report for retrying them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial

from starlette.requests import Request
from starlette.responses import Response

from streammesh.client.mesh import Mesh
from streammesh.errors import RunNotFound
from streammesh.inspection.runs.failed_run_groups import cause_of_run, grouped_runs, has_cause
from streammesh.inspection.runs.run_listing import RunsListed
from streammesh.runs.bulk_actions import belongs_to_parent, oldest_first, retry_each
from streammesh.runs.record import RunRecord, RunState
from streammesh.runs.retry.reopen import check_retry, retry_run
from streammesh.store.lenient_replies import whole
from streammesh.store.shared_reads import SHARED
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.guard import form_of
from streammesh.web.list_filter import RUN_CONDITIONS, SEARCH_PARAMETERS, ListFilter
from streammesh.web.previewed import confirmed_ids, marks_of, must_type
from streammesh.wire.option_checks import reject_empty_filters
from streammesh.wire.times import iso

#: With more failed runs than this, a page counts them once and does not refresh.
LIVE_UP_TO = 500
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


def _selection(parameters: Mapping[str, str]) -> ListFilter:
    """Return the filters of a retry. Raises InvalidPayload for an empty one."""
    names = ("group", "ids", "workflow", *RUN_CONDITIONS, *SEARCH_PARAMETERS)
    reject_empty_filters({name: parameters.get(name) for name in names})
    return _filters(parameters, "group", "ids")


def _options(filters: ListFilter, cause: str | None = None) -> list[str]:
    """Return the command-line options that select the same runs. `cause` is an ID."""
    workflow = ["-w", filters.values["workflow"]] if "workflow" in filters.values else []
    return [*workflow, *filters.options(), *(["--cause", cause] if cause else [])]


async def _failed(console: Console, filters: ListFilter) -> tuple[RunsListed, bool]:
    """Return all matching failed runs, and whether reading them was expensive."""
    search = filters.arguments() | {"conditions": filters.conditions()}
    if final := sum(counts.failed for counts in await console.run_counts()) > LIVE_UP_TO:
        # The cache would keep refreshing every part of the search.
        SHARED.set(None)
    read = partial(console.mesh.runlist.runs, {RunState.FAILED}, filters.values.get("workflow"), 2**31, **search)
    return await (read() if final else console.read(("failed runs", *filters.values.items()), read, 1.5)), final


async def listing(console: Console, request: Request) -> Response:
    filters = _filters(request.query_params)
    listed, final = await _failed(console, filters)
    return await console.page(
        request,
        "failed_runs.html",
        title="Failed runs",
        groups=grouped_runs(listed.runs),
        start=max(0, whole(request.query_params.get("start"))),
        final=final,
        listed=listed,
        filters=filters,
        known=sorted({run.workflow for run in listed.runs}),
        command=command_line("run ls", options=["--state", "failed", *_options(filters)]),
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


async def show(console: Console, request: Request) -> Response:
    filters = _filters(request.query_params)
    listed, final = await _failed(console, filters)
    group = next((group for group in grouped_runs(listed.runs) if group.id == request.path_params["id"]), None)
    return await console.page(
        request,
        "failed_run_group.html",
        title="Failed runs by cause",
        group=group,
        limit=LIMIT,
        final=final,
        filters=filters,
        command=command_line("run retry", options=[*_options(filters, group.id), "--dry-run"]) if group else "",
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
                if has_cause(run, group):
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
    console: Console, request: Request, filters: ListFilter, report: RetryReport, confirmed: int = 0
) -> Response:
    """Render a preview, or the report for a preview of `confirmed` runs."""
    retried = [run.id for run in report.retried]
    ids, options = (retried, []) if "ids" in filters.values else ([], _options(filters, filters.values.get("group")))
    command = command_line("run retry", *ids, options=options if confirmed else [*options, "--dry-run"])
    return await console.page(
        request,
        "retry_report.html",
        title="Retry failed runs",
        report=report,
        filters=filters,
        confirmed=confirmed,
        seen=marks_of(retried),
        typed=must_type(len(report.retried)),
        limit=MAX_RETRIED,
        command=command if ids or options else "",
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


async def preview(console: Console, request: Request) -> Response:
    """Show which runs a retry would reopen, reject or leave to their parents."""
    mesh, filters = console.mesh, _selection(request.query_params)
    # The cache would keep refreshing every journal that the check reads.
    SHARED.set(None)
    # Later failures are not in the preview. This also keeps a form that is sent twice from retrying a run twice.
    now = iso(await mesh.status.now_ms() + 1)
    pinned = ListFilter({**filters.values, "ended_until": min(now, filters.conditions().ended_until or now)})
    report = await _retry_matches(mesh, pinned, lambda run: check_retry(mesh.journal, run.id))
    return await _report_page(console, request, pinned, report)


async def retry_all(console: Console, request: Request) -> Response:
    form, mesh, by = dict(form_of(request)), console.mesh, console.by(request)
    filters = _selection(form)
    count, was_seen = confirmed_ids(form, "ended_until")

    async def retry(run: RunRecord) -> str:
        if was_seen(run.id):
            return await retry_run(mesh.journal, run.id, by)
        # This raises a rejection that the report should list.
        await check_retry(mesh.journal, run.id)
        return "unseen"

    try:
        report = await _retry_matches(mesh, filters, retry)
    finally:
        console.forget()
    return await _report_page(console, request, filters, report, count)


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
