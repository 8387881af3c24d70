"""The run list, and the run detail page with its step timeline."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.list_filters import states_of
from streammesh.inspection.run_explain import RunCause, RunExplainer
from streammesh.inspection.run_history import RunHistory, RunSteps
from streammesh.inspection.run_listing import offered_by
from streammesh.inspection.run_waits import Wait
from streammesh.inspection.step_inputs import step_inputs
from streammesh.runs.bulk_actions import belongs_to_parent
from streammesh.runs.model_steps import is_model_step
from streammesh.runs.record import RunState
from streammesh.runs.retry.reopen import recovery_advice
from streammesh.serialization import codec
from streammesh.store.lenient_replies import whole
from streammesh.web.console import LOOKED_AT, Console, ms_of, unknown_action
from streammesh.web.downloads import download
from streammesh.web.guard import form_of
from streammesh.web.list_filter import RUN_CONDITIONS, ListFilter
from streammesh.web.pages.failed_runs import retry_one
from streammesh.web.pages.run_steps import show_conversation, show_step
from streammesh.web.redaction import redacted
from streammesh.web.waterfall import waterfall

LIMIT = 50


async def listing(console: Console, request: Request) -> Response:
    state = request.query_params.get("state", "all")
    workflow = request.query_params.get("workflow", "").strip()
    states = states_of(None if state == "all" else state, RunState)
    filters = ListFilter.of(request.query_params, "state", "workflow", *RUN_CONDITIONS)
    search = filters.arguments() | {"conditions": filters.conditions()}
    listed, known = await asyncio.gather(
        console.read(
            ("runs", *filters.values.items()),
            lambda: console.mesh.runlist.runs(states, workflow or None, LIMIT, looked_at=LOOKED_AT, **search),
        ),
        known_workflows(console),
    )
    return await console.page(
        request,
        "runs.html",
        title="Runs",
        listed=listed,
        limit=LIMIT,
        filters=filters,
        state=state,
        states=["all", "open", *RunState],
        workflow=workflow,
        known=sorted(known),
        command=[
            "run",
            "ls",
            *(["--state", state] if state != "all" else []),
            *(["-w", workflow] * bool(workflow)),
            *filters.options(),
        ],
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


async def known_workflows(console: Console) -> set[str]:
    """Return the workflows that have had runs or that a live agent has."""
    known, overview = await asyncio.gather(
        console.read("workflows", lambda: console.mesh.runlist.workflows(agents=())), console.overview()
    )
    return {*known, *(name for agent in overview.agents for name in offered_by(agent))}


async def start(console: Console, request: Request) -> Response:
    form = dict(form_of(request))
    if form.get("act") != "start":
        raise unknown_action(form.get("act"))
    workflow, _, version = form.get("start", "").strip().partition("@")
    run = await console.mesh.start(
        workflow,
        codec.decode_object(form.get("input", ""), what="input"),
        id=form.get("id", "").strip() or None,
        version=int(version) if version.isdecimal() else 1,
    )
    if run.created:
        await console.mesh.registry.record_act("start", run=run.id, workflow=workflow, by=console.by(request))
    return console.done(request, "started" if run.created else "duplicate", f"/runs/{run.id}")


async def show(console: Console, request: Request) -> Response:
    id = request.path_params["id"]
    mesh = console.mesh

    async def read_run() -> tuple[RunSteps, RunCause]:
        history = await RunHistory(mesh.store, mesh.keys).read(id)
        return history, await RunExplainer(mesh.store, mesh.keys).judge(history)

    run, cause = await console.read(("run", id), read_run)
    if "step" in request.query_params:
        return await show_step(console, request, run)
    if request.query_params.get("view") == "conversation":
        return await show_conversation(console, request, run)
    if wanted := request.query_params.get("download"):
        return await download(mesh, wanted, [run.input, run.result, *(step.value for step in run.steps)])
    await console.overview()
    failed = run.head.state is RunState.FAILED
    advice = await console.read(("advice", id), lambda: recovery_advice(mesh.journal, id)) if failed else None
    ended = run.head.state.final
    began, finished = (ms_of(run.head.fields.get(name)) for name in ("started_at", "finished_at"))
    until = (finished or run.last or console.now) if ended else console.now
    unfold, page = (whole(request.query_params.get(name)) for name in ("unfold", "page"))
    drawn = waterfall(run.steps, began, until, unfold, page)
    headers = {name[7:]: value for name, value in sorted(run.head.fields.items()) if name.startswith("header.")}
    return await console.page(
        request,
        "run.html",
        title=f"Run {id}",
        run=run,
        cause=cause,
        ended=ended,
        drawn=drawn,
        has_conversation=any(map(is_model_step, run.records)),
        inputs=await step_inputs(mesh.store, mesh.keys, run, drawn.steps),
        headers=redacted(headers),
        waits=_grouped_waits(run),
        advice=advice,
        child=belongs_to_parent(run.head),
        command=["run", "show", id],
        redis=[] if run.head.from_archive else ["LRANGE", mesh.keys.journal(id), "0", "-1"],
    )


def _grouped_waits(run: RunSteps) -> list[tuple[Wait, int]]:
    """Return the oldest wait of each kind and name, with the number of such waits."""
    groups: dict[tuple[str, str], list[Wait]] = {}
    for wait in run.waits:
        if not wait.update:
            groups.setdefault((wait.kind, wait.name), []).append(wait)
    return [(waits[0], len(waits)) for waits in groups.values()]


async def act(console: Console, request: Request) -> Response:
    form, by = dict(form_of(request)), console.by(request)
    run = console.mesh.run(request.path_params["id"])
    match form.get("act"):
        case "signal":
            payload = form.get("payload", "").strip()
            reply = await run.signal(
                form.get("name", "").strip(), codec.decode(payload, what="payload") if payload else None
            )
            if reply == "ok":
                await console.mesh.registry.record_act("signal", run=run.id, name=form.get("name", ""), by=by)
            done = "signalled"
        case "cancel":
            reply, done = await run.cancel(by=by), "asked"
        case "terminate":
            reply, done = await run.terminate(by=by), "terminated"
        case "pause":
            reply, done = await run.pause(by=by), "paused"
        case "resume":
            reply, done = await run.resume(by=by), "resumed"
        case "retry":
            return await retry_one(console, request, run.id)
        case other:
            raise unknown_action(other)
    return console.done(request, {"ok": done}.get(reply.partition(" ")[0], reply.partition(" ")[0]))
