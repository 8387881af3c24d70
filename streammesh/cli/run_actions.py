"""Applies an action to the runs that a command selects, or predicts its effect for `--dry-run`."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed
from streammesh.cli.exit_codes import WrongState
from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.errors import RunNotFound
from streammesh.text.commands import command_line

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.runs.record import RunRecord

#: Applies an action to the run with this ID, and returns the verdict.
Perform = Callable[[str], Awaitable[str]]
#: The number of runs that a suggested command names.
MAX_SUGGESTED = 100


@dataclass(frozen=True)
class RunAction:
    """An operation on runs.

    ``verb`` and ``done`` appear in messages, ``states`` are the states that a filter can match, and ``unchanged`` is
    the notice for a run on which the operation has no effect.
    """

    verb: str
    done: str
    states: tuple[str, ...]
    unchanged: str = ""


CANCEL = RunAction("cancel", "asked to stop", ("queued", "running", "parked", "paused", "stuck"))
TERMINATE = RunAction("terminate", "terminated", CANCEL.states)
PAUSE = RunAction("pause", "paused", ("queued", "running", "parked"), "nothing to pause")
RESUME = RunAction("resume", "resumed", ("paused", "stuck"), "nothing to resume")
RETRY = RunAction("retry", "retried", ("failed",), "nothing to retry")


async def apply_action(
    mesh: Mesh,
    out: Output,
    action: RunAction,
    perform: Perform,
    *,
    ids: tuple[str, ...],
    everything: bool,
    dry_run: bool,
    yes: bool,
    **filters: Any,
) -> None:
    """Apply the action to the runs in ``ids``, or to all runs that match the filters."""
    from streammesh.runs.bulk_actions import belongs_to_parent

    if bool(ids) == (everything or any(filters.values())):
        raise click.UsageError(
            f"to select the runs to {action.verb}, give exactly one of these: their IDs, a filter (such as --state, "
            "--workflow, --header or --since), or --all"
        )
    selection = _Selection(mesh, out, action, perform, dry_run)
    if ids:
        await selection.apply_to_ids(ids)
        return
    found = await _matching(mesh, action, filters)
    if not (found or dry_run):
        out.note("no runs match")
        if action is RETRY and filters.get("since"):
            out.note("--since selects by start time; for runs that started earlier, use --ended-since")
        return
    count = sum(action is not RETRY or not belongs_to_parent(run) for run in found)
    if count and not dry_run:
        confirmed(action.verb, count, "runs", yes)
    await selection.apply_to_matches(found, count)


async def _matching(mesh: Mesh, action: RunAction, filters: Mapping[str, Any]) -> list[RunRecord]:
    """Return the runs that match the filters and are in a state that allows the action."""
    from streammesh.inspection.list_filters import states_of
    from streammesh.inspection.runs.failed_run_groups import has_cause
    from streammesh.runs.record import RunState

    try:
        error = re.compile(filters.get("error") or "")
    except re.error as problem:
        raise click.UsageError(f"--error {filters['error']!r} is not a valid regular expression: {problem}") from None
    wanted = states_of(filters["states"] or action.states, RunState) & set(action.states)
    pages = mesh.runlist.every(wanted, **await search_of(mesh, filters))
    found = [run async for page in pages for run in page if has_cause(run, filters.get("cause"))]
    return [run for run in found if error.search(run.fields.get("error", ""))]


def _predicted(action: RunAction, run: RunRecord) -> str:
    """Return the verdict that `run_act.lua` or `run_deliver.lua` would give."""
    if run.state.final:
        return "closed" if action is CANCEL else f"closed {run.state}"
    # A running run has the field before it has the state.
    paused = run.state == "paused" or "paused" in run.fields
    if action is PAUSE and paused and run.state != "stuck":
        return "unchanged paused"
    if action is RESUME and not paused and run.state != "stuck":
        return f"unchanged {run.state}"
    return "ok"


def _retry_command(ids: Sequence[str]) -> str:
    return command_line("run retry", *dict.fromkeys(ids))


@dataclass(frozen=True)
class _Selection:
    """One command's action. A dry run takes the same path as the real command, with predicted verdicts."""

    mesh: Mesh
    out: Output
    action: RunAction
    perform: Perform
    dry_run: bool

    async def _verdict(self, id: str, listed: RunRecord | None = None) -> str:
        from streammesh.runs.retry.reopen import check_retry

        if not self.dry_run:
            return await self.perform(id)
        if self.action is RETRY:
            return await check_retry(self.mesh.journal, id)
        return _predicted(self.action, listed or await self.mesh.journal.head(id))

    async def apply_to_ids(self, ids: Sequence[str]) -> None:
        """Print one line per run. Raise RunNotFound at the first unknown ID, and WrongState for rejected runs."""
        from streammesh.runs.bulk_actions import verdict_of

        out, refused, done = self.out, [], 0
        for id in dict.fromkeys(ids):
            verdict, _, about = (await verdict_of(self._verdict(id))).partition(" ")
            if out.json or verdict == "ok" or (verdict == "unchanged" and not self.dry_run):
                self._print(id, verdict, about)
            if verdict == "closed":
                refused.append(f"run {id} has already finished" + (f" ({about})" if about else ""))
            elif verdict == "rejected":
                refused.append(about)
            elif verdict == "unchanged":
                out.note(f"run {id} is {about}: {self.action.unchanged}")
            elif self.action is RETRY:
                await self._warn_if_child(id)
            elif self.action is CANCEL:
                await self._warn_if_halted(id)
            done += verdict == "ok"
        if self.dry_run:
            out.note(f"{done} would be {self.action.done}")
        if refused:
            raise WrongState("; ".join(refused))

    async def apply_to_matches(self, found: Sequence[RunRecord], count: int) -> None:
        """Print one line per changed run, skipping runs that have finished in the meantime."""
        from streammesh.runs.bulk_actions import apply_to_each, retry_each

        out, action, children = self.out, self.action, []
        done = halted = rejected = changed = 0
        each = retry_each if action is RETRY else apply_to_each
        async for run, reply in each(found, lambda run: self._verdict(run.id, run)):
            verdict, _, about = reply.partition(" ")
            if verdict == "ok":
                done += 1
                may_wait = action is CANCEL and run.state in ("paused", "stuck")
                halted += may_wait and bool(await self._halted_state(run.id))
                self._print(run.id, verdict, about)
            elif verdict == "rejected":
                rejected += 1
                out.warn(about)
            elif verdict == "child":
                children.append(run)
            else:
                changed += 1
        out.note(f"{done} {'would be ' if self.dry_run else ''}{action.done}")
        if children:
            out.note(
                f"{len(children)} left to their parents, such as {children[0].id} to {children[0].fields['parent']}: "
                "a filter retries a child run only through its parent"
            )
        if action is RETRY and not done:
            await self._explain_no_retry(children, changed)
        if halted:
            out.note(f"{halted} of them are paused or stuck and stop only when resumed; `run terminate` ends them now")
        if rejected and self.dry_run:
            out.note(f"{rejected} would be rejected")
        elif rejected:
            raise WrongState(f"{rejected} of {count} runs could not be {action.done}; see the reasons above")

    async def _explain_no_retry(self, children: Sequence[RunRecord], changed: int) -> None:
        """Say what to run after a filter has retried nothing."""
        from streammesh.runs.retry.advice import failed_root

        if changed:
            self.out.note(
                f"{changed} had expired or were no longer failed; to see the others: "
                + command_line("run ls --state failed")
            )
        shown = children[:MAX_SUGGESTED]
        roots = [await failed_root(self.mesh.journal, child) for child in shown]
        parents = [root.id for root, child in zip(roots, shown, strict=True) if root is not child]
        alone = [child.id for root, child in zip(roots, shown, strict=True) if root is child]
        if parents:
            self.out.note(f"their parents have failed too, so retry those: {_retry_command(parents)}")
        if alone:
            self.out.note(
                "their parents have not failed, and will not get a new result; if the work is still needed, retry the "
                f"children by ID: {_retry_command(alone)}"
            )
        if len(children) > len(shown):
            self.out.note(f"that covers the oldest {len(shown)}; repeat your command to get the next ones")

    def _print(self, id: str, verdict: str, about: str) -> None:
        self.out.item({"id": id, "verdict": verdict, **({"about": about} if about else {})}, id)
        if (verdict, about) == ("ok", "nothing"):
            self.out.warn(
                f"no step of run {id} runs again, because the workflow's own code raised the error. Unless that code "
                f"was fixed, the run fails the same way. To repeat a step: "
                + command_line("run fork --from STEP --dry-run", id)
            )

    async def _halted_state(self, id: str) -> str:
        """Return the state in which a run cannot handle a cancellation, or ''. See lua/lib/run_cancellation.lua."""
        with suppress(RunNotFound):
            run = await self.mesh.journal.head(id)
            if run.state in ("paused", "stuck") and run.fields.keys() & {"client", "forked_of"}:
                return run.state
        return ""

    async def _warn_if_halted(self, id: str) -> None:
        if state := await self._halted_state(id):
            self.out.warn(
                f"run {id} is {state}, so its cancellation {'would be' if self.dry_run else 'is'} pending until "
                f"you resume it; to end the run now, without cleanup: {command_line('run terminate', id)}"
            )

    async def _warn_if_child(self, id: str) -> None:
        from streammesh.runs.bulk_actions import belongs_to_parent

        if belongs_to_parent(run := await self.mesh.journal.head(id)):
            parent = run.fields["parent"]
            self.out.warn(
                f"run {id} is a child of {parent}, which does not continue with the new result and may have handled "
                f"the failure; to continue a failed parent: {command_line('run retry', parent)}"
            )
