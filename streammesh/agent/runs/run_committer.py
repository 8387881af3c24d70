"""Prepares and sends the commits of an agent's runs."""

from __future__ import annotations

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.agent.runs.commit_throttle import CommitThrottle
from streammesh.errors import HistoryFull, ServerFull, StepFailed
from streammesh.runs.engine.code_location import raised_at
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.journal_records import read_record
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.recorded_errors import rejection_of
from streammesh.runs.engine.replay_cursor import IdlePoint
from streammesh.runs.engine.saga_blocks import compensated_blocks
from streammesh.runs.engine.signals import left_effect, unread_effect
from streammesh.runs.run_store import Commit, Journal
from streammesh.runtime.root_causes import cause_of
from streammesh.serialization import codec
from streammesh.store.pending_write import PendingReply
from streammesh.store.storage.checked_references import uploading_again
from streammesh.wire.error_text import traceback_text
from streammesh.wire.text_checks import truncated

#: A record ends with its time, so this many trailing bytes identify it. `run_commit.lua` has the same number.
RECORD_SUFFIX_BYTES = 40
#: The size limit of a commit. Carried signals, chunks and update replies cannot be split across commits.
MAX_COMMIT_BYTES = 64 * 1024 * 1024

_log = logging.getLogger("streammesh.agent")


def record_suffix(record: str | bytes) -> bytes:
    """Return the bytes by which a commit identifies a record that it has seen."""
    return (record.encode(errors="surrogateescape") if isinstance(record, str) else record)[-RECORD_SUFFIX_BYTES:]


def encode_waits(execution: Execution) -> str:
    """Return JSON for the run's record: the awaited signal names, the line of a wait that cannot end, or ''."""
    names = execution.signals.wanted()
    if names or execution.commands.waiting:
        return codec.encode(names).decode() if names else ""
    return codec.encode(truncated(execution.lifecycle.where()[2:-1])).decode()


def check_size(commit: Commit) -> None:
    """Raise HistoryFull for a commit that would block Redis for seconds."""
    if commit.weight > MAX_COMMIT_BYTES:
        what, fix = (
            (f"continues as new with {commit.weight} bytes of unread signals", "read them first")
            if commit.then == "again"
            else (f"emits {commit.weight} bytes at once", "emit smaller batches, and await run.sleep(0.001) after each")
        )
        raise HistoryFull(f"the workflow {what}, but the limit is {MAX_COMMIT_BYTES}; {fix}")


def head_effects(execution: Execution, then: str, *, alone: bool, suspected: bool) -> list[Effect]:
    """Return the effects that store what the journal does not show in the run's record.

    That is where and why the run failed, how far it got when it parks or commits effects ``alone``, and whether a step
    that is ``suspected`` of crashing an agent is still running.
    """
    if then == "succeeded" or (then == "continue" and not (alone or suspected)):
        return []
    failure = execution.lifecycle.failure
    notes = []
    if then in ("failed", "cancelled"):
        # A retry needs these facts, and the journal alone does not show them.
        ending = execution.commands.handlers.ending(failure)
        ending["compensated"], ending["uuid"] = execution.lifecycle.compensated, execution.lifecycle.drew_uuid
        if ending["compensated"]:
            lifecycle = execution.lifecycle
            blocks = compensated_blocks(lifecycle.blocks, execution.cursor.issued, lifecycle.given_up)
            ending["blocks"], ending["standing"] = blocks
        if interrupted := execution.cursor.step_numbers.interrupted():
            ending["interrupted"] = interrupted
        if execution.input_problem:
            ending["invalid"] = truncated(execution.input_problem)
        notes.append(Effect("ending", "", (json.dumps({**ending, **rejection_of(failure)}),)))
    if then == "failed" and failure is not None:
        inner = (
            f"\nTraceback of the step {failure.path}:\n{failure.detail}"
            if isinstance(failure, StepFailed) and failure.detail
            else ""
        )
        return [*notes, Effect("detail", "", (raised_at(failure), traceback_text(failure) + inner, *cause_of(failure)))]
    notes += [Effect("suspect", "")] if suspected and then == "continue" else []
    # A release may read a signal that this code left unread, for example by fixing a misspelled name.
    signals = execution.signals.count() if then == "park" and not any(execution.signals.unread()) else 0
    if signals or (execution.cursor.consumed and (then == "park" or (then == "continue" and alone))):
        notes.append(Effect("rested", "", (str(IdlePoint(execution.cursor.consumed, signals)),)))
    return notes


def unfinished_input(execution: Execution, then: str) -> list[Effect]:
    """Return the effects for the signals and update handlers that a workflow has left behind when it ended."""
    effects = [] if then == "again" else execution.signals.left()
    if updates := execution.commands.updating:
        effects.append(Effect("interrupted", "", (codec.encode(sorted(updates)),)))
    return effects


class RunCommitter:
    """Commits to ``journal`` for the agent ``me``."""

    def __init__(self, journal: Journal, me: str, throttle: CommitThrottle) -> None:
        self._journal = journal
        self._throttle = throttle
        self._me = me
        #: Counts the commits that were rejected because another agent holds the run.
        self.fenced = 0

    async def send(self, claim: RunClaim, commit: Commit) -> tuple[str, list[str]]:
        """Send a commit, retrying while Redis is full. Return its status and the records that others have added."""
        claim.settling, reply = True, None
        try:
            while reply is None:
                try:
                    reply = await uploading_again(self._journal.commit, self._me, commit)
                except ServerFull:
                    reply = await self._send_when_full(claim, commit)
                if type(reply) is PendingReply and not await reply.write.wait():
                    reply = None
                if reply is not None and reply[0] == "releasing":
                    reply = None
                    await self._journal.finish_releases(claim.shard)
        finally:
            claim.settling = False
        verdict, *warnings = reply[0].split("\n")
        for warning in warnings:
            _log.warning("agent=%s run=%s %s", self._me, commit.id, warning)
        status, _, unstarted = verdict.partition(" ")
        # The run has been released or lost, and a heartbeat may notice that before the activation ends.
        claim.settling = status == "fenced" or (status in ("ok", "deferred") and commit.then != "continue")
        if status == "deferred":
            status = "ok"
            await self._journal.try_to_finish_releases(commit.id)
        if unstarted:
            _log.error("agent=%s run=%s could not start a detached child: %s", self._me, commit.id, unstarted)
        if status == "fenced":
            self.fenced += 1
            # The run may have been erased, so the values of this commit must not stay for an hour.
            sent = (commit.value, *commit.records, *(arg for effect in commit.effects for arg in effect.args))
            await self._journal.values.release(*(text for text in sent if isinstance(text, bytes)))
        return status, reply[1:]

    async def _send_when_full(self, claim: RunClaim, commit: Commit) -> list[str] | None:
        """Return the reply, or None to try again. Waiting keeps the finished steps, which a replay would repeat."""
        if await self._throttle.admits(claim, commit):
            try:
                return await uploading_again(self._journal.commit_when_full, self._me, commit)
            except ServerFull as error:
                _log.warning("agent=%s run=%s cannot commit and will retry: %s", self._me, commit.id, error)
                await asyncio.sleep(1.0)
        return None

    async def send_last(self, claim: RunClaim, commit: Commit, idle: Collection[str] = ()) -> None:
        """Send the final commit of a stuck or succeeded run. Records that arrive meanwhile stay unread.

        ``idle`` is `Signals.idle`.
        """
        status, tail = await self.send(claim, commit)
        if status != "more":
            return
        effects, unread = commit.effects, Counter[str]()
        while status == "more":
            notes: list[Effect] = []
            if commit.then == "succeeded":
                unread.update(record["name"] for record in map(read_record, tail) if record["what"] == "signal")
                notes += [unread_effect(unread), left_effect(unread, idle)] if unread else ()
            seen, last = commit.seen + len(tail), [record_suffix(tail[-1])]
            commit = replace(commit, number=commit.number + 1, seen=seen, last=last, effects=[*effects, *notes])
            status, tail = await self.send(claim, commit)
