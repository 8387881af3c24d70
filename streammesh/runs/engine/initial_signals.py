"""Lets ``run.signal(timeout=0)`` see the signals that came with the start, or from the previous generation.

Their records follow the start record, so the workflow begins before it receives them. A poll therefore waits for such a
signal, which takes no time. Releases before 0.7 timed out instead, so the journal records the first such wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.journal_records import Record

#: The record's payload is the number of initial signals. A later signal can have the same time as the start.
INITIAL_MARK = "patched/initial signals"


def note_initial_signals(commands: Commands, start: Record, notifications: Sequence[Record]) -> None:
    """Find the initial signals among a journal's notifications."""
    count = commands.cursor.known.get(INITIAL_MARK, {}).get("payload")
    initial = takewhile(
        lambda record: record["what"] == "signal" and (count or record.get("at") == start.get("at")),
        notifications[:count],
    )
    commands.initial_signals = {record["name"]: number for number, record in enumerate(initial, 1)}


def awaits_initial_signal(commands: Commands, name: str) -> bool:
    """Return whether a poll must wait, because an initial signal is about to reach it."""
    cursor, signals = commands.cursor, commands.signals
    is_coming = commands.initial_signals.get(name, 0) > cursor.consumed
    if not is_coming or signals.has(name) or signals.awaited(name) or signals.kept:
        return False
    if INITIAL_MARK not in cursor.issued:
        if INITIAL_MARK not in cursor.known and (cursor.behind or cursor.passed or cursor.ended_after >= 0):
            # An earlier release has taken the other branch.
            commands.initial_signals = {}
            return False
        count = max(commands.initial_signals.values())
        commands.issue("patched", "initial signals", {"payload": count}, None, INITIAL_MARK)
    return True
