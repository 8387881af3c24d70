"""The `run fork`, `run skip`, `run graph`, `run export` and `run replay` commands, which work on a run's journal."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.commands.run_cancel_pause import run_command as runs
from streammesh.cli.commands.runs import STATES
from streammesh.cli.exit_codes import Ended, WrongState
from streammesh.cli.input_files import read_text
from streammesh.cli.list_options import generation_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import json_of, payload_of
from streammesh.cli.run_filters import run_filters
from streammesh.cli.session import Session, command
from streammesh.errors import NonDeterminism
from streammesh.text.commands import command_line

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


#: `main` loads the group from this module, so that the commands of all three run modules are registered.
run_command = runs


@command(
    run_command,
    unsafe=False,
    epilog="The original run is not changed. `run show` lists the step paths. Example: streammesh run fork digest-17 "
    "--from summarize.3 --id digest-17b",
)
@click.argument("id")
@click.option("--from", "path", metavar="PATH", help="First step to run again. Required without --dry-run.")
@click.option("--id", "new", metavar="ID", help="ID of the new run. Repeating the fork with this ID creates no other.")
@click.option("--input", "given", metavar="JSON|@FILE|-", help="Replacement workflow input, as a JSON object.")
@click.option("--dry-run", is_flag=True, help="List what the fork would repeat, and change nothing.")
async def fork(
    mesh: Mesh, out: Output, id: str, path: str | None, new: str | None, given: str | None, dry_run: bool
) -> None:
    """Start a new run from a step of an existing run and print its ID.

    The new run keeps the results of earlier steps. It executes the given step and all later steps again. Without
    --from, a dry run recommends how to recover a failed run.
    """
    if dry_run:
        await _preview(mesh, out, id, path)
        return
    if path is None:
        raise click.UsageError(
            f"Missing option '--from'. To get a recommendation: {command_line('run fork --dry-run', id)}"
        )
    forked = await mesh.run(id).fork(path, new, payload_of(given, ()) if given is not None else None)
    out.report({"id": forked.id, "created": forked.created, "forked_of": id, "forked_from": path}, forked.id)
    if not forked.created:
        out.note("this fork already exists; no new run was started")


async def _preview(mesh: Mesh, out: Output, id: str, path: str | None) -> None:
    from streammesh.runs.retry.advice import Advice, read_outline
    from streammesh.runs.retry.fork_preview import preview_fork
    from streammesh.runs.retry.reopen import recovery_advice

    if path is None:
        if (state := (await mesh.journal.head(id)).state) != "failed":
            raise WrongState(
                f"run {id} has not failed ({state}), so choose a step of `{command_line('run show', id)}` with --from"
            )
        advice = await recovery_advice(mesh.journal, id)
    else:
        advice = Advice(id, fork=preview_fork(*await read_outline(mesh.journal, id), path))
    if out.json:
        out.object({**asdict(advice), "commands": advice.commands})
    else:
        for line in advice.lines(limit=None):
            out.line(line)


@command(run_command, epilog="Example: streammesh run skip digest-17 review.0 --result '{\"ok\":true}' --by ada")
@click.argument("id")
@click.argument("path")
@click.option("--result", default="null", show_default=True, metavar="JSON|@FILE|-", help="Result of the step.")
@click.option("--by", default="operator", show_default=True, metavar="WHO", help="Name to record in the journal.")
async def skip(mesh: Mesh, out: Output, id: str, path: str, result: str, by: str) -> None:
    """Complete an open step manually, or supply the result of a failed run's child.

    Work in progress on the step is cancelled. If the step is a timer, it fires immediately. In a failed run, the next
    `run retry` uses the result instead of retrying the child.
    """
    from streammesh.runs.retry.advice import failed_root

    value = json_of(result, "result")
    verdict, _, state = (await mesh.run(id).skip(path, value, by=by)).partition(" ")
    if out.json:
        out.object({"id": id, "path": path, "verdict": verdict})
    if verdict == "closed":
        advice = (
            f"only a child that a retry would reopen can be skipped now; retry the run: {command_line('run retry', id)}"
            if state == "failed"
            else f"see what a fork would repeat: {command_line('run fork --dry-run', id, options=['--from', path])}"
        )
        raise WrongState(f"run {id} has already finished ({state}); {advice}")
    if not out.json:
        out.line(id)
    head = await mesh.run(id).head()
    if head.state in ("stuck", "paused"):
        out.note(f"the run is still {head.state}: {command_line('run resume', id)}")
    elif f"supplied {path}" in head.fields:
        out.note(
            f"the next retry uses this result: {command_line('run retry', (await failed_root(mesh.journal, head)).id)}"
        )


@command(
    run_command,
    looks=True,
    epilog="An arrow leads from an event to the steps that the workflow started next. Example: streammesh run graph "
    "digest-17 --format dot | dot -Tsvg > run.svg",
)
@click.argument("id")
@click.option(
    "--format",
    "form",
    type=click.Choice(["text", "mermaid", "dot", "json"]),
    default="text",
    show_default=True,
    help="Output format.",
)
@generation_option
async def graph(mesh: Mesh, out: Output, id: str, form: str, generation: int | None) -> None:
    """Draw a run's steps with their states, durations, attempts and agents."""
    from streammesh.cli.views.run import state_of, step_json
    from streammesh.cli.views.run_graph import dot, flow, mermaid, tree
    from streammesh.inspection.runs.run_history import RunHistory

    seen = await RunHistory(mesh.store, mesh.keys).read(id, generation=generation)
    nodes, state = flow(seen), state_of(seen.head)
    if out.json or form == "json":
        steps = [{"key": node.key, "after": node.after or None, **step_json(node.step)} for node in nodes]
        out.object({"run": id, "workflow": seen.head.workflow, "state": state, "steps": steps})
        return
    title = f"{seen.head.workflow} {id}\n{state}"
    draw = {"text": tree, "mermaid": mermaid, "dot": dot}[form]
    for line in draw(title if form != "text" else title.replace("\n", "  "), nodes):
        out.line(line)


@command(run_command, looks=True, epilog="Example: streammesh run export --state failed --since 1d > failed.jsonl")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@run_filters(STATES)
@click.option("--include-archive", is_flag=True, help="Also search the archive for runs that Redis no longer has.")
@generation_option
async def export(
    mesh: Mesh, out: Output, ids: tuple[str, ...], include_archive: bool, generation: int | None, **filters: Any
) -> None:
    """Print runs with their journals as JSON Lines, in the archive's format.

    Without IDs, all runs in Redis that match the filters are printed. An ID also finds an archived run. A run that
    cannot be read is reported, and the export continues.
    """
    from streammesh.cli.run_export import Export

    if ids and any(filters.values()):
        raise click.UsageError("give run IDs or filters, not both")
    if generation is not None and len(ids) != 1:
        raise click.UsageError("--generation requires exactly one run ID")
    if ids:
        await Export(mesh, out).named(ids, await mesh.journal.key_of_generation(ids[0], generation))
    else:
        await Export(mesh, out).matching(filters, include_archive=include_archive)


@command(
    run_command,
    epilog="Exits with 1 if the code does not match a journal, or would drop stored data. Before a release: "
    "streammesh run replay --app workers.digest:agent --state open",
)
@click.argument("id", required=False)
@click.option(
    "-a",
    "--app",
    envvar="STREAMMESH_APP",
    required=True,
    metavar="MODULE[:AGENT]",
    help="Agent that defines the workflow.",
)
@click.option(
    "--journal",
    metavar="FILE|-",
    help="Read the output of `run history --json` or `run export`, or an archived run. ID is optional.",
)
@click.option("--prefixes", is_flag=True, help="Also replay every intermediate state of the run.")
@click.option(
    "--allow-drop",
    multiple=True,
    metavar="FIELD",
    help="Accept the loss of this stored field, such as input.plan.seats, seats or 'webhook.*'. Repeatable.",
)
@click.option(
    "--fail-on-skipped",
    is_flag=True,
    help="Fail if a run belongs to a workflow that the app lacks, or if no run is checked.",
)
@run_filters(STATES)
def replay(
    session: Session,
    id: str | None,
    app: str,
    journal: str | None,
    prefixes: bool,
    allow_drop: tuple[str, ...],
    fail_on_skipped: bool,
    **filters: Any,
) -> int:
    """Check that the current workflow code can replay recorded journals without losing data.

    A filter checks all matching runs, by default the open ones, and groups mismatches by file and line.
    No steps are executed, and nothing in the mesh is changed. Encrypted values are checked only if this process has
    encryption keys. A value whose key is not among them fails the check.
    """
    from streammesh.cli.app_loader import find_agent
    from streammesh.cli.replay_matching import replay_exported, replay_matching, report_match, runs_in_file
    from streammesh.runs.encrypted_values import is_unchecked
    from streammesh.runs.release_check import ReleaseCheck, advice_on, read_run, unchecked_warning

    if (journal is None and id is None) != any(filters.values()):
        raise click.UsageError("give either one run (its ID or --journal), or a filter such as --state open")
    agent = find_agent(app, verbose=bool(session.verbose))
    check = ReleaseCheck(agent.workflows, prefixes, allow_drop, fail_on_skipped)
    if any(filters.values()):
        session.run(lambda mesh: replay_matching(mesh, session.output, check, **filters), looking=True)
        return 0
    if journal is None:
        runs = [session.run(lambda mesh: read_run(mesh.journal, str(id)), looking=True)]
    elif len(runs := runs_in_file(read_text(journal, "journal"), id)) > 1:
        replay_exported(session.output, runs, check)
        return 0
    run, name = runs[0], runs[0].workflow
    if name not in agent.workflows:
        raise Ended(f"{app} has no workflow {name}; it declares: {', '.join(sorted(agent.workflows)) or 'none'}", 2)
    label, out = run.id or journal, session.output
    if encrypted_unchecked := is_unchecked(run.records):
        out.warn(unchecked_warning(1))
    try:
        report = check.replay(run)
        if report.losses:
            raise NonDeterminism("\n".join(f"{loss.field}: {advice_on(loss)}" for loss in report.losses))
    except NonDeterminism as error:
        if out.json:
            out.object({"run": label, "ok": False, "records": len(run.records), "error": str(error)})
        raise Ended(f"{label} does not match the code: {error}", 1) from None
    report_match(out, str(label), run, report, encrypted_unchecked)
    return 0
