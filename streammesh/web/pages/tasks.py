"""The task list and task detail pages."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import TaskNotFound
from streammesh.inspection.large_value_sizes import sized_field
from streammesh.inspection.list_filters import states_of
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.text.commands import command_line
from streammesh.web.console import LOOKED_AT, Console, action_of
from streammesh.web.downloads import download
from streammesh.web.list_filter import ListFilter
from streammesh.web.redaction import redacted

#: The default and maximum length of the list.
LIMIT, MAX_LIMIT = 50, LOOKED_AT
#: Record fields that the template places itself. Other fields are listed by name, unless they are internal.
LABELED_FIELDS = frozenset(
    (
        "state",
        "capability",
        "payload",
        "result",
        "error",
        "error_detail",
        "cause_data",
        "progress",
        "agent",
        "attempt",
        "enqueued_at",
        "started_at",
        "finished_at",
        "due",
        "follows",
        "deadline",
        "priority",
        "failures",
        "deaths",
        "correlation",
        "causation",
        "reason",
        "key",
    )
)
INTERNAL_FIELDS = frozenset(
    ("entry", "place", "retried", "waiters", "client", "letter", "chosen", "delay", "bounds", "first_attempt_at")
) | {"chunks_from", "~within", "unjoined", "extended"}


async def listing(console: Console, request: Request) -> Response:
    state = request.query_params.get("state", "open")
    capability = request.query_params.get("capability", "").strip()
    states = states_of(None if state == "all" else state, TaskState)
    limit = MAX_LIMIT if request.query_params.get("limit") == str(MAX_LIMIT) else LIMIT
    filters = ListFilter.of(request.query_params, "state", "capability", "limit")
    search = filters.arguments()
    listed = await console.read(
        ("tasks", *filters.values.items()),
        lambda: console.mesh.tasklist.tasks(states, capability or None, limit, looked_at=LOOKED_AT, **search),
        1.5,
    )
    known = [status.capability for status in (await console.overview()).capabilities]
    return await console.page(
        request,
        "tasks.html",
        title="Tasks",
        listed=listed,
        limit=limit,
        most=MAX_LIMIT,
        filters=filters,
        state=state,
        states=["open", *TaskState, "all"],
        capability=capability,
        known=known,
        command=command_line(
            "task ls",
            options=[
                *(["--state", state] if state != "all" else []),
                *(["-c", capability] * bool(capability)),
                *(["--limit", str(limit)] if limit != LIMIT else []),
                *filters.options(),
            ],
        ),
        redis=["XRANGE", console.mesh.keys.tasks(capability or (known or ["summarize"])[0]), "-", "+", "COUNT", "10"],
    )


async def show(console: Console, request: Request) -> Response:
    id = request.path_params["id"]
    mesh = console.mesh
    cause = await console.read(("task cause", id), lambda: TaskExplainer(mesh.store, mesh.keys).explain(id))
    try:
        record = await mesh.queue.record(id)
    except TaskNotFound:
        # A task from a raw XADD has no record until an agent claims it.
        record = TaskRecord(id, {"state": cause.state})
    if wanted := request.query_params.get("download"):
        return await download(mesh, wanted, (sized_field(record.fields.get(n, "")) for n in ("payload", "result")))
    return await console.page(
        request,
        "task.html",
        title=f"Task {id}",
        cause=cause,
        task=record,
        more=redacted(
            {n: text for n, text in sorted(record.fields.items()) if n not in LABELED_FIELDS | INTERNAL_FIELDS}
        ),
        command=command_line("task explain", id),
        redis=["HGETALL", mesh.keys.task(id)],
    )


async def act(console: Console, request: Request) -> Response:
    id, mesh, by = request.path_params["id"], console.mesh, console.by(request)
    if action_of(request, "cancel", "retry") == "cancel":
        reply = (await mesh.queue.cancel([id], by=by))[0].partition(" ")[0]
        return console.done(request, {"ok": "cancelled", "running": "asked"}.get(reply, reply))
    reply = (await mesh.queue.retry([id]))[0].partition(" ")[0]
    if reply == "ok":
        await mesh.registry.record_act("retry", task=id, by=by)
    return console.done(request, {"ok": "replayed"}.get(reply, reply))
