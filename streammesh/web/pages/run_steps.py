"""The page of one step, ``/runs/ID?step=<journal index>``, and a run's conversation, ``?view=conversation``."""

from __future__ import annotations

from dataclasses import replace

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from streammesh.inspection.large_value_sizes import fetched
from streammesh.inspection.runs.conversation import RequestedCalls, conversation, turn_of
from streammesh.inspection.runs.run_history import RunSteps, Step
from streammesh.inspection.runs.step_inputs import full_input, step_inputs
from streammesh.runs.model_steps import is_model_step, output_of
from streammesh.runs.record import RunRecord, is_generation
from streammesh.runs.token_usage import usage_of
from streammesh.serialization.large_reference import LargeValue
from streammesh.store.lenient_replies import whole
from streammesh.store.shared_reads import SHARED
from streammesh.text.commands import command_line
from streammesh.web.console import Console
from streammesh.web.downloads import json_file

TURNS_PER_PAGE = 50
#: How many of a model's requests are listed for a tool step whose arguments are unknown.
MAX_REQUESTED_CALLS = 10


def generation_options(head: RunRecord) -> list[str]:
    """Return the command line options that select the same generation as the page."""
    return ["--generation", head.fields.get("generation", "0")] if is_generation(head.fields) else []


async def show_conversation(console: Console, request: Request, run: RunSteps) -> Response:
    steps = conversation(run)
    pages = max(1, -(-len(steps) // TURNS_PER_PAGE))
    page = min(max(1, whole(request.query_params.get("page"))), pages)
    steps = steps[(page - 1) * TURNS_PER_PAGE : page * TURNS_PER_PAGE]
    return await console.page(
        request,
        "run_conversation.html",
        title=f"Conversation of {run.head.id}",
        run=run,
        turns=[turn_of(step, run.records[step.index]) for step in steps],
        inputs=await step_inputs(console.mesh.store, console.mesh.keys, run, steps),
        page=page,
        pages=pages,
        command=command_line("run history", run.head.id, options=[*generation_options(run.head), "--json"]),
    )


async def show_step(console: Console, request: Request, run: RunSteps) -> Response:
    mesh, step = console.mesh, _step_at(run, whole(request.query_params["step"]))
    record, wanted = run.records[step.index].copy(), request.query_params.get("download")
    # The pieces of a large value must not stay in the cache that pages share.
    SHARED.set(None)
    if "shown" in record:
        record["shown"] = await fetched(mesh.journal.values, record["shown"])
    if isinstance(record.get("result"), LargeValue) and (wanted == "output" or is_model_step(record)):
        record["result"] = await fetched(mesh.journal.values, record["result"])
        step = replace(step, usage=usage_of(record))
    output = output_of(record) if step.what == "step" else step.value
    input, missing = await full_input(mesh.store, mesh.keys, run, step, record)
    if wanted:
        values = {"output": output} | ({} if missing else {"input": input})
        if wanted not in values:
            raise HTTPException(404)
        return await json_file(await fetched(mesh.journal.values, values[wanted]), f"step-{step.index}-{wanted}")
    turn = turn_of(step, record)
    outcomes = (later for later in run.records[step.index :] if later["what"] == "failed" and later["of"] == step.path)
    return await console.page(
        request,
        "run_step.html",
        title=f"Step {step.path or step.name}",
        run=run,
        step=step,
        turn=turn,
        input=input,
        missing=missing,
        requested=RequestedCalls(run).before(step.index, record)[-MAX_REQUESTED_CALLS:]
        if missing and turn.tool
        else [],
        output=output,
        failure=next(outcomes, record),
        earlier=next((other for other in reversed(run.steps) if other.index < step.index), None),
        later=next((other for other in run.steps if other.index > step.index), None),
        has_conversation=any(map(is_model_step, run.records)),
        command=command_line("run history", run.head.id, options=[*generation_options(run.head), "--json"]),
    )


def _step_at(run: RunSteps, index: int) -> Step:
    """Find a step by its record. When an at-most-once step finishes, it moves from its `begin` record to a new one."""
    record = run.records[index] if 0 < index < len(run.records) else {}
    begun = record["path"] if record.get("what") == "begin" else None
    for step in (*run.steps, *run.replaced):
        if step.index == index or step.path == begun:
            return step
    raise HTTPException(404)
