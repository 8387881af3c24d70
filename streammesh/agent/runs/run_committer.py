"""Sends the commits of an agent's runs, and waits where the server is full."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from dataclasses import replace

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.errors import HistoryFull, ServerFull, StepFailed
from streammesh.runs.engine.code_location import raised_at
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.journal_records import read_record
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.replay_cursor import RestingPlace
from streammesh.runs.engine.signals import unread_effect
from streammesh.runs.run_store import Commit, Journal
from streammesh.serialization import codec
from streammesh.wire.error_text import traceback_text
from streammesh.wire.text_checks import truncated

#: The last bytes of the last record that identify a journal that was read before: the record's time stands at its end.
KNOWN_BY = 40
#: The most bytes in one commit. Carried signals, chunks and update replies cannot be split across commits.
MAX_COMMIT_BYTES = 64 * 1024 * 1024

_log = logging.getLogger("streammesh.agent")


def known_by(record: str | bytes) -> bytes:
    """The bytes by which a commit names the last record that it knows."""
    return (record.encode(errors="surrogateescape") if isinstance(record, str) else record)[-KNOWN_BY:]


def waits_of(execution: Execution) -> str:
    """The waits of a run that only its code knows, as JSON: names of signals; or, as text, the place where it waits for
    nothing that can come. Or ''."""
    names = execution.signals.wanted()
    if names or execution.commands.waiting:
        return codec.encode(names).decode() if names else ""
    return codec.encode(truncated(execution.lifecycle.where()[2:-1])).decode()


def check_weight(commit: Commit) -> None:
    """Raises HistoryFull for a commit that would keep the server from all others for seconds."""
    if commit.weight > MAX_COMMIT_BYTES:
        what, cure = (
            (f"goes on as new with {commit.weight} bytes of signals that it has not read", "read them")
            if commit.then == "again"
            else (f"gives out {commit.weight} bytes at once", "wait in between, as by await run.sleep(0.001)")
        )
        raise HistoryFull(f"it {what}, {MAX_COMMIT_BYTES} are allowed; {cure}")


def notes_for_head(execution: Execution, then: str, *, alone: bool, suspected: bool) -> list[Effect]:
    """The effects by which a commit tells the head of the run where it has failed, or how far it has come where no
    record says that: it parks, or has effects ``alone``; and that a step goes on that is ``suspected`` of a death."""
    failure = execution.lifecycle.failure
    if then == "failed" and failure is not None:
        inner = (
            f"\nThe step {failure.path} ended so:\n{failure.detail}"
            if type(failure) is StepFailed and failure.detail
            else ""
        )
        return [Effect("detail", "", (raised_at(failure), traceback_text(failure) + inner))]
    notes = [Effect("suspect", "")] if suspected and then == "continue" else []
    # A release may read a signal that this code has left unread, such as one whose name it has misspelt, and go on.
    signals = execution.signals.count() if then == "park" and not any(execution.signals.unread()) else 0
    if signals or (execution.cursor.consumed and (then == "park" or (then == "continue" and alone))):
        notes.append(Effect("rested", "", (str(RestingPlace(execution.cursor.consumed, signals)),)))
    return notes


class RunCommitter:
    """Commits to ``journal`` for the agent ``me``."""

    def __init__(self, journal: Journal, me: str) -> None:
        self._journal = journal
        self._me = me
        #: Commits that were refused because another agent has the run.
        self.fenced = 0

    async def send(self, held: RunClaim, commit: Commit) -> tuple[str, list[str]]:
        """Returns the word of `Journal.commit`, and the records that have come meanwhile."""
        held.settling, reply = True, None
        try:
            while reply is None:
                try:
                    reply = await self._journal.commit(self._me, commit)
                except ServerFull as error:
                    # The executed steps are kept, and not executed again each second.
                    _log.warning("agent=%s run=%s waits with what it has come to: %s", self._me, commit.id, error)
                    await asyncio.sleep(1.0)
        finally:
            held.settling = False
        word, _, unstarted = reply[0].partition(" ")
        # It is nobody's by now, and a heartbeat may say so before its activation has ended.
        held.settling = word == "ok" and commit.then != "continue"
        if unstarted:
            _log.error("agent=%s run=%s asked for a child that nobody waits for: %s", self._me, commit.id, unstarted)
        self.fenced += word == "fenced"
        return word, reply[1:]

    async def send_last(self, held: RunClaim, commit: Commit) -> None:
        """Send a commit that no later record can change: the run is stuck, or has succeeded and read all signals.
        Records that come meanwhile stay in the journal, unread."""
        word, tail = await self.send(held, commit)
        effects, unread = commit.effects, Counter[str]()
        while word == "more":
            notes: list[Effect] = []
            if commit.then == "succeeded":
                unread.update(one["name"] for one in map(read_record, tail) if one["what"] == "signal")
                notes += [unread_effect(unread)] if unread else ()
            seen, last = commit.seen + len(tail), known_by(tail[-1])
            commit = replace(commit, number=commit.number + 1, seen=seen, last=last, effects=[*effects, *notes])
            word, tail = await self.send(held, commit)
