"""Runs: a list, and one with its steps as a waterfall and with all that it waits for."""

from __future__ import annotations

import asyncio
import shlex

from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.list_filters import states_of
from streammesh.inspection.run_explain import RunCause, RunExplainer
from streammesh.inspection.run_history import RunHistory, RunSteps
from streammesh.inspection.run_listing import offered_by
from streammesh.runs.record import RunState
from streammesh.serialization import codec
from streammesh.web.console import LOOKED_AT, Console, ms_of, unknown_act
from streammesh.web.guard import form_of
from streammesh.web.waterfall import waterfall

LIMIT = 50
#: The newest steps that a page draws.
STEPS = 500


async def listing(console: Console, request: Request) -> Response:
    state = request.query_params.get("state", "all")
    workflow = request.query_params.get("workflow", "").strip()
    states = states_of(None if state == "all" else state, RunState)
    listed, known = await asyncio.gather(
        console.read(
            ("runs", state, workflow),
            lambda: console.mesh.runlist.runs(states, workflow or None, LIMIT, looked_at=LOOKED_AT),
        ),
        known_workflows(console),
    )
    return await console.page(
        request,
        "runs.html",
        title="Runs",
        listed=listed,
        limit=LIMIT,
        looked_at=LOOKED_AT,
        state=state,
        states=["all", "open", *RunState],
        workflow=workflow,
        known=sorted(known),
        command=["run", "ls", *(["--state", state] if state != "all" else []), *(["-w", workflow] * bool(workflow))],
        redis=["SMEMBERS", console.mesh.keys.workflows()],
    )


async def known_workflows(console: Console) -> set[str]:
    """The workflows that have had runs, and those that live agents have."""
    known, seen = await asyncio.gather(
        console.read("workflows", lambda: console.mesh.runlist.workflows(agents=())), console.overview()
    )
    return {*known, *(name for agent in seen.agents for name in offered_by(agent))}


async def start(console: Console, request: Request) -> Response:
    form = dict(form_of(request))
    if form.get("act") != "start":
        raise unknown_act(form.get("act"))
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

    async def look() -> tuple[RunSteps, RunCause]:
        seen = await RunHistory(mesh.store, mesh.keys).read(id)
        return seen, await RunExplainer(mesh.store, mesh.keys).judge(seen)

    run, cause = await console.read(("run", id), look)
    await console.overview()
    steps = run.steps[-STEPS:]
    ended = run.head.state.final
    began, finished = (ms_of(run.head.fields.get(name)) for name in ("started_at", "finished_at"))
    return await console.page(
        request,
        "run.html",
        title=f"Run {id}",
        run=run,
        cause=cause,
        ended=ended,
        drawn=waterfall(steps, began, (finished or run.last or console.now) if ended else console.now),
        hidden=len(run.steps) - len(steps),
        fork=_fork(run),
        command=["run", "show", id],
        redis=["LRANGE", mesh.keys.journal(id), "0", "-1"],
    )


def _fork(run: RunSteps) -> str:
    """The command that does the last failed step of a failed run again, or its last one; '' where there is none."""
    paths = [step.path for step in run.steps if step.path]
    failed = [step.path for step in run.steps if step.path and step.error]
    if run.head.state is not RunState.FAILED or not paths:
        return ""
    return shlex.join(["streammesh", "run", "fork", run.head.id, "--from", (failed or paths)[-1]])


async def act(console: Console, request: Request) -> Response:
    form, by = dict(form_of(request)), console.by(request)
    run = console.mesh.run(request.path_params["id"])
    match form.get("act"):
        case "signal":
            said = form.get("payload", "").strip()
            word = await run.signal(form.get("name", "").strip(), codec.decode(said, what="payload") if said else None)
            if word == "ok":
                await console.mesh.registry.record_act("signal", run=run.id, name=form.get("name", ""), by=by)
            done = "signalled"
        case "cancel":
            word, done = await run.cancel(by=by), "asked"
        case "terminate":
            word, done = await run.terminate(by=by), "terminated"
        case "pause":
            word, done = await run.pause(by=by), "paused"
        case "resume":
            word, done = await run.resume(by=by), "resumed"
        case other:
            raise unknown_act(other)
    return console.done(request, {"ok": done}.get(word.partition(" ")[0], word.partition(" ")[0]))
