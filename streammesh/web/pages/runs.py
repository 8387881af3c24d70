"""The run list, and the run detail page with its step timeline."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from streammesh.errors import InvalidPayload, PayloadError, ResultTimeout, RunError, RunNotFound, UpdateFailed
from streammesh.inspection.list_filters import states_of
from streammesh.inspection.runs.changed_calls import changed_calls
from streammesh.inspection.runs.run_explain import RunCause, RunExplainer, is_pausing
from streammesh.inspection.runs.run_history import RunHistory, RunSteps
from streammesh.inspection.runs.run_limit_explain import places_of
from streammesh.inspection.runs.run_listing import WorkflowCounts, offered_by, stream_of
from streammesh.inspection.runs.run_waits import Wait, waits_summary
from streammesh.inspection.runs.step_inputs import step_inputs
from streammesh.runs.bulk_actions import belongs_to_parent
from streammesh.runs.model_steps import is_model_step
from streammesh.runs.record import RunRecord, RunState, is_generation
from streammesh.runs.retry.reopen import recovery_advice
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of, list_of, whole
from streammesh.text.commands import command_line
from streammesh.web.console import LOOKED_AT, Console, ms_of, run_path, unknown_action
from streammesh.web.downloads import download
from streammesh.web.guard import base_of, form_of
from streammesh.web.list_filter import ARCHIVE, RUN_CONDITIONS, ListFilter
from streammesh.web.once import action_id
from streammesh.web.pages.failed_runs import retry_one
from streammesh.web.pages.run_steps import generation_options, show_conversation, show_step
from streammesh.web.redaction import redacted
from streammesh.web.waterfall import waterfall

LIMIT = 50
#: How long a request waits for an update's answer. After that, the page shows the update as pending.
UPDATE_WAIT_S = 2.0
#: The key of the message for each action on an open run.
_DONE = {"cancel": "asked", "terminate": "terminated", "pause": "paused", "resume": "resumed"}


async def listing(console: Console, request: Request) -> Response:
    state = request.query_params.get("state", "all")
    workflow = request.query_params.get("workflow", "").strip()
    states = states_of(None if state == "all" else state, RunState)
    filters = ListFilter.of(request.query_params, "state", "workflow", *RUN_CONDITIONS, ARCHIVE)
    search = filters.arguments() | {"conditions": filters.conditions(), "include_archive": ARCHIVE in filters.values}
    listed, known, counts = await asyncio.gather(
        console.read(
            ("runs", *filters.values.items()),
            lambda: console.mesh.runlist.runs(
                states, workflow or None, LIMIT, looked_at=LOOKED_AT, waits=True, **search
            ),
        ),
        known_workflows(console),
        console.run_counts(),
    )
    return await console.page(
        request,
        "runs.html",
        title="Runs",
        listed=listed,
        searchable_archive=bool(console.mesh.store.external and console.mesh.store.external.indexed),
        # The mesh counts runs only by workflow and state.
        counts={} if filters.search.keys() - {"cursor"} else _state_counts(counts, workflow),
        waits={run.id: waits_summary(run, console.now, "waits for ") for run in listed.runs if run.state == "parked"},
        limit=LIMIT,
        filters=filters,
        state=state,
        states=["all", "open", *RunState],
        workflow=workflow,
        known=sorted(known),
        command=command_line(
            "run ls",
            options=[
                *(["--state", state] if state != "all" else []),
                *(["-w", workflow] * bool(workflow)),
                *filters.options(),
            ],
        ),
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


def _state_counts(rows: Sequence[WorkflowCounts], workflow: str) -> dict[str, int]:
    """Return the count for each tab. `workflow` is empty, a name or `name@version`."""
    counts = Counter(dict.fromkeys(["all", "open", *RunState], 0))
    for row in rows:
        if workflow in ("", row.workflow, f"{row.workflow}@{row.version}"):
            counts.update({**row.states, "open": row.open, "all": sum(row.states.values())})
    return counts


async def known_workflows(console: Console) -> set[str]:
    """Return the workflows that have had runs or that a live agent has."""
    known, overview = await asyncio.gather(
        console.read("workflows", lambda: console.mesh.runlist.workflows(agents=())), console.overview()
    )
    return {*known, *(name for agent in overview.agents for name in offered_by(agent))}


async def act_on_list(console: Console, request: Request) -> Response:
    """Act on the selected runs."""
    action = dict(form_of(request)).get("act", "")
    if action != "retry" and action not in _DONE:
        raise unknown_action(action)
    ids = list(dict.fromkeys(value for name, value in form_of(request) if name == "run"))
    if not 0 < len(ids) <= LIMIT:
        raise InvalidPayload(f"nothing was done: select 1 to {LIMIT} runs")
    if action == "retry":
        return console.done(request, "", "/failed/retry", ListFilter({"ids": " ".join(ids)}).link())
    outcomes = set()
    for id in ids:
        try:
            outcomes.add(await _control(console, request, id, action))
        except RunNotFound:
            outcomes.add("missing")
    if set() < outcomes & {"closed", "missing", "unchanged"} < outcomes:
        outcomes.add("some")
    outcome = next(key for key in ("pending", "some", "pausing", "unserved", "asked", max(outcomes)) if key in outcomes)
    return console.done(request, outcome, query=ListFilter({**request.query_params, "done": ""}).link())


async def show(console: Console, request: Request, problem: str = "") -> Response:
    id, generation = request.path_params["id"], request.path_params.get("generation")
    mesh = console.mesh

    async def read_run() -> tuple[RunSteps, RunCause]:
        history = await RunHistory(mesh.store, mesh.keys).read(id, generation=generation)
        return history, await RunExplainer(mesh.store, mesh.keys).judge(history)

    run, cause = await console.read(("run", id, generation), read_run)
    if generation is not None and not is_generation(run.head.fields):
        return RedirectResponse(base_of(request) + run_path(run.head), 303)
    if "step" in request.query_params:
        return await show_step(console, request, run)
    if request.query_params.get("view") == "conversation":
        return await show_conversation(console, request, run)
    if wanted := request.query_params.get("download"):
        return await download(mesh, wanted, [run.input, run.result, *(step.value for step in run.steps)])
    served, update = await _is_served(console, run.head), request.query_params.get("update")
    failed = run.head.state is RunState.FAILED
    advice = await console.read(("advice", id), lambda: recovery_advice(mesh.journal, id)) if failed else None
    ended = run.head.state.final
    began, finished = (ms_of(run.head.fields.get(name)) for name in ("started_at", "finished_at"))
    if "generation" in run.head.fields and run.records and "fork" not in run.records[0]:
        began = ms_of(run.records[0].get("at")) or began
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
        pausing=is_pausing(run.head),
        served=served,
        outcome=request.query_params.get("done"),
        update=update and fields_of(await mesh.store.look("HGETALL", mesh.keys.update(id, update))),
        given=dict(form_of(request)) if problem else {},
        problem=problem,
        status=400 if problem else 200,
        drawn=drawn,
        has_conversation=any(map(is_model_step, run.records)),
        inputs=await step_inputs(mesh.store, mesh.keys, run, drawn.steps),
        headers=redacted(headers),
        waits=_grouped_waits(run),
        advice=advice,
        changes=await changed_calls(mesh.store, mesh.keys, run),
        places=await places_of(mesh.store, mesh.keys, run.head),
        child=belongs_to_parent(run.head),
        has_archive=mesh.store.external is not None,
        command=command_line("run show", id, options=generation_options(run.head)),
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
        case "signal" | "update" as kind:
            if not form.get("name" if kind == "signal" else "update", "").strip():
                return await show(console, request, f"nothing was sent: enter the name of the {kind}")
            try:
                return await (_signal if kind == "signal" else _update)(console, request, run.id, form)
            except (PayloadError, RunError) as error:
                return await show(console, request, str(error))
        case "retry":
            return await retry_one(console, request, run.id)
        case "accept":
            verdict = (await run.resume(by=by, accept_changes=True)).partition(" ")[0]
            return console.done(request, "resumed" if verdict == "ok" else verdict)
        case str(action) if action in _DONE:
            return console.done(request, await _control(console, request, run.id, action))
        case other:
            raise unknown_action(other)


async def _signal(console: Console, request: Request, id: str, form: dict[str, str]) -> Response:
    mesh, name, payload = console.mesh, form.get("name", "").strip(), form.get("payload", "").strip()
    awaited = list_of(codec.decode((await mesh.journal.head(id)).fields.get("waits", "[]")))
    if name.startswith("update ") or (f"update {name}" in awaited and name not in awaited):
        raise InvalidPayload(f"nothing was sent: {name!r:.80} is an update and not a signal; use Send an update")
    value = codec.decode(payload, what="payload") if payload else None
    reply = await mesh.run(id).signal(name, value, id=action_id(request))
    if reply == "ok":
        await mesh.registry.record_act("signal", run=id, name=name, by=console.by(request))
    return console.done(request, "signalled" if reply == "ok" else reply)


async def _update(console: Console, request: Request, id: str, form: dict[str, str]) -> Response:
    mesh, name, update = console.mesh, form.get("update", "").strip(), action_id(request)
    given = codec.decode_object(form.get("arguments", ""), what="input")
    # Only the update's record tells a rejection from a run that has ended.
    with suppress(ResultTimeout, UpdateFailed):
        await mesh.run(id).update(name, given, id=update, timeout=UPDATE_WAIT_S)
    if record := fields_of(await mesh.store.command("HGETALL", mesh.keys.update(id, update))):
        await mesh.registry.record_act("update", run=id, name=name, by=console.by(request))
    if record.get("state") == "failed":
        raise UpdateFailed(f"The update failed: {record['error']}", id=id)
    return console.done(request, "", query=f"update={update}") if record else console.done(request, "closed")


async def _is_served(console: Console, head: RunRecord) -> bool:
    return any(stream_of(head) in offered_by(agent) for agent in (await console.overview()).agents)


async def _control(console: Console, request: Request, id: str, action: str) -> str:
    """Apply an action of `_DONE`, and return the key of its message."""
    run = console.mesh.run(id)
    perform = {"cancel": run.cancel, "terminate": run.terminate, "pause": run.pause, "resume": run.resume}[action]
    verdict = (await perform(by=console.by(request))).partition(" ")[0]
    if action == "pause" and is_pausing(await console.mesh.journal.head(id)):
        return "pausing"
    if verdict != "ok" or action in ("pause", "terminate"):
        return _DONE[action] if verdict == "ok" else verdict
    head = await console.mesh.journal.head(id)
    if action == "resume":
        return "resumed" if await _is_served(console, head) else "unserved"
    return {"cancelled": "cancelled", "stuck": "pending", "paused": "pending"}.get(head.state, "asked")
