"""Sends the commits of an agent's runs, and waits where the server is full."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from dataclasses import replace

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.errors import ServerFull
from streammesh.runs.engine.effects import Effect
from streammesh.runs.engine.journal_records import read_record
from streammesh.runs.engine.signals import unread_effect
from streammesh.runs.run_store import Commit, Journal

#: The last bytes of the last record that identify a journal that was read before: the record's time stands at its end.
KNOWN_BY = 40

_log = logging.getLogger("streammesh.agent")


def known_by(record: str | bytes) -> bytes:
    """The bytes by which a commit names the last record that it knows."""
    return (record.encode(errors="surrogateescape") if isinstance(record, str) else record)[-KNOWN_BY:]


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
