"""Breadth-first search over all states, with the invariants that each state must satisfy.

The first trace to a flaw is a shortest trace. Flaws have two severities. **Harm** must never reach a user: a lost task,
a changed outcome or a false reply to an agent. **Untidy** flaws are contained by other guards: an entry that briefly
outlives its task, a needless rerun of a handler, or a livelock.
"""

import gc
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.model.moves import PROGRESS, Move, Moves
from tests.model.state import ABSENT, DEAD, DELAYED, FINAL, QUEUED, RUNNING, State, forget_idle

HARM = {
    "LOST": "the mesh is at rest, and a task is not settled",
    "CHANGED": "a settled record was changed",
    "FALSE OK": "an execution was told `ok`, but another outcome is recorded: settled twice",
    "FALSE STALE": "an execution was told `stale`, but its outcome is the recorded one",
    "BACKWARDS": "the attempt of a task, the fence, went down",
    "UNDESERVED": "a task was given up as poison with fewer deaths than the limit",
}
UNTIDY = {
    "NO ENTRY": "a queued task without its entry, a running one without an entry pending with its owner, "
    "or a delayed one that is not due",
    "GHOST": "an entry of a settled task, or one that is not its task's current entry",
    "RERUN": "more attempts than faults, retries and releases explain",
    "REMAINS": "at rest with something left over: an entry, a due time",
    "ENDLESS": "without any fault the mesh need not come to rest",
}


@dataclass(frozen=True, slots=True)
class Report:
    """The search result: the number of states, and the shortest trace to each kind of flaw."""

    states: int
    moves: int
    seconds: float
    complete: bool
    flaws: dict[str, tuple[str, ...]] = field(default_factory=dict)

    @property
    def verdict(self) -> frozenset[str]:
        """The harmful flaws if there are any, otherwise the untidy flaws. Empty if there are no flaws."""
        harm = self.flaws.keys() & HARM.keys()
        return frozenset(harm or self.flaws)

    def __str__(self) -> str:
        head = f"{self.states} states, {self.moves} moves, {self.seconds:.2f} s"
        return "\n".join([head, *(f"{kind}:\n  " + "\n  ".join(trace) for kind, trace in self.flaws.items())])


def explore(moves: Moves, first: State, *, rounds: int = 8) -> Report:
    """Search all states reachable from `first`, and stop at the first harm.

    States in which a task has more than `rounds` attempts or entries are not expanded. A correct protocol never reaches
    them, and the search of a livelocked mutant would not end.
    """
    started = time.perf_counter()
    gc.disable()  # states have no reference cycles, and collecting a million tuples takes longer than the search
    try:
        return search(moves, first, rounds, started)
    finally:
        gc.enable()


def search(moves: Moves, first: State, rounds: int, started: float) -> Report:
    number = {first: 0}
    came_from: list[tuple[int, Move | None]] = [(0, None)]
    progress: list[list[int]] = []  # state number -> the states that progress moves lead to
    flaws: dict[str, tuple[str, ...]] = {}
    queue = deque([first])
    total = 0

    def found(kinds: Iterator[str], at: int, last: Move | None = None) -> None:
        for kind in kinds:
            if kind not in flaws:
                flaws[kind] = tuple(story(came_from, at, last))

    while queue and not flaws.keys() & HARM.keys():
        state = queue.popleft()
        here = len(progress)
        leads_to: list[int] = []
        progress.append(leads_to)
        if state.last_entry > rounds * len(state.records) or any(record.attempt > rounds for record in state.records):
            found(iter(["ENDLESS"]), here)
            continue
        at_rest = True
        for move in moves.all(state):
            total += 1
            after = forget_idle(move.state)
            if after.records is not state.records:
                found(changed(state, move), here, move)
            if move.wrong:
                found(iter([move.wrong]), here, move)
            known = number.get(after)
            if known is None:
                known = number[after] = len(came_from)
                came_from.append((here, move))
                queue.append(after)
                found(standing(after, first), known)
            if move.kind is PROGRESS and known != here:
                at_rest = False
                leads_to.append(known)
        if at_rest:
            found(resting(state), here)
    back = None if queue else circle(progress)
    if back is not None:
        found(iter(["ENDLESS"]), back)
    return Report(len(number), total, time.perf_counter() - started, not queue, flaws)


def changed(before: State, move: Move) -> Iterator[str]:
    """The changes to a record that no single step may make."""
    for old, new in zip(before.records, move.state.records, strict=True):
        if old is not new:
            if old.state in FINAL and old != new:
                yield "CHANGED"
            if new.attempt < old.attempt:
                yield "BACKWARDS"


def standing(state: State, first: State) -> Iterator[str]:
    """The rules that must hold in every state."""
    spent = sum(first.faults) - sum(state.faults)
    deaths = lives_lost(first) - lives_lost(state)
    regrouped = first.faults.regroups > state.faults.regroups  # another agent may then hold an entry briefly
    holders = {entry.id: entry.holder for entry in state.entries}
    for task, record in enumerate(state.records):
        if record.state == QUEUED and record.entry not in holders:
            yield "NO ENTRY"
        if record.state == RUNNING and holders.get(record.entry) != record.agent and not regrouped:
            yield "NO ENTRY"
        if record.state == RUNNING and record.entry not in holders:
            yield "NO ENTRY"
        if record.state == DELAYED and task not in state.due:
            yield "NO ENTRY"
        if record.attempt - 1 > spent + record.failures:
            yield "RERUN"
        if record.state == DEAD and record.result == ("poison", 0) and deaths < record.deaths:
            yield "UNDESERVED"
    for entry in state.entries:
        if state.records[entry.task].entry != entry.id:
            yield "GHOST"


def lives_lost(state: State) -> int:
    """A claim that reaches Redis after its sender died also counts as a death for the task."""
    return state.faults.crashes + state.faults.stalls + state.faults.losses


def resting(state: State) -> Iterator[str]:
    """The rules that must hold when a healthy mesh has nothing left to do."""
    if any(record.state not in FINAL and record.state != ABSENT for record in state.records) or state.unsure:
        yield "LOST"
    if state.entries or state.due or any(process.holds or process.read for process in state.processes):
        yield "REMAINS"


def circle(progress: list[list[int]]) -> int | None:
    """Return a state on a cycle of progress moves, or None. Uses depth-first search."""
    new, on_the_way, through = 0, 1, 2
    seen = bytearray(len(progress))
    for first in range(len(progress)):
        way = [(first, iter(progress[first]))] if seen[first] == new else []
        seen[first] = seen[first] or on_the_way
        while way:
            at, onward = way[-1]
            target = next((target for target in onward if seen[target] != through), None)
            if target is None:
                seen[at] = through
                way.pop()
            elif seen[target] == on_the_way:
                return target
            else:
                seen[target] = on_the_way
                way.append((target, iter(progress[target])))
    return None


def story(came_from: list[tuple[int, Move | None]], at: int, last: Move | None) -> list[str]:
    """Format the moves from the first state to state number `at`, followed by `last`."""
    steps = [last] if last else []
    while at:
        at, move = came_from[at]
        if move:
            steps.append(move)
    steps.reverse()
    return [f"{number:2} {' '.join(map(str, step.what))}" for number, step in enumerate(steps, 1)]
