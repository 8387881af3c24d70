"""Variants of the protocol with one bug each.

The mutants test the model: a model that finds no flaw in a wrong protocol proves nothing about the right protocol. They
also show the purpose of each guard. `verdicts.py` lists the expected verdict for each mutant.
"""

from collections.abc import Iterator

from tests.model.moves import CHOICE, FAULT, PROGRESS, Move, Moves, pay
from tests.model.protocol import Protocol
from tests.model.state import (
    ABSENT,
    DEAD,
    LIMBO,
    NOBODY,
    QUEUED,
    RUNNING,
    Entry,
    Process,
    Record,
    State,
    add_entry,
    alive,
    drop_entry,
    entry_of,
    give_entry,
    with_process,
    with_record,
    without_process,
)

# -- the fence ---------------------------------------------------------------------------------------------------------


class NoOwnerCheck(Protocol):
    """The fence checks only the attempt.

    Attempts are unique per task, so this is safe unless the attempt number goes back, as after a restore or a failover.
    """

    def owns(self, record: Record, me: str, attempt: int) -> bool:
        return record.state == RUNNING and record.attempt == attempt


class NoAttemptCheck(Protocol):
    """The fence checks only the owner, so it cannot distinguish two attempts of one agent."""

    def owns(self, record: Record, me: str, attempt: int) -> bool:
        return record.state == RUNNING and record.agent == me


class NoFence(Protocol):
    """Any agent may settle a running task."""

    def owns(self, record: Record, me: str, attempt: int) -> bool:
        return record.state == RUNNING


class NoStateCheck(Protocol):
    """The fence checks the owner and the attempt, but not whether the task is still running."""

    def owns(self, record: Record, me: str, attempt: int) -> bool:
        return record.agent == me and record.attempt == attempt


class ReleaseWithoutFence(Protocol):
    """A release skips the fence."""

    def settle(self, state: State, me: str, task: int, entry: int, attempt: int, outcome: str) -> tuple[State, str]:
        if outcome == "release":
            return self.write_outcome(self.finish_entry(state, entry), me, task, attempt, outcome), "ok"
        return super().settle(state, me, task, entry, attempt, outcome)


class NoRepeat(Protocol):
    """A settle whose reply was lost cannot be repeated."""

    def said_before(self, record: Record, me: str, attempt: int, outcome: str) -> bool:
        return False


class RepeatByState(Protocol):
    """A settle counts as a repeat if the record has the matching state, whichever agent wrote that state."""

    def said_before(self, record: Record, me: str, attempt: int, outcome: str) -> bool:
        return super().said_before(record, record.agent, record.attempt, outcome)


class PoisonKeepsOwner(Protocol):
    """A poison dead letter keeps the last owner and attempt in the record.

    If that owner is alive and gives up too, it is wrongly told that its own outcome was recorded.
    """

    def claim_orphan(self, state: State, me: str, entry: Entry) -> State:
        owner = state.records[entry.task].agent
        state = super().claim_orphan(state, me, entry)
        record = state.records[entry.task]
        return with_record(state, entry.task, record._replace(agent=owner)) if record.state == DEAD else state


class AttemptHandedBack(Protocol):
    """A release decrements the attempt number, on the grounds that `failures` counts the retries separately."""

    def write_outcome(self, state: State, me: str, task: int, attempt: int, outcome: str) -> State:
        state = super().write_outcome(state, me, task, attempt, outcome)
        if outcome != "release":
            return state
        record = state.records[task]
        return with_record(state, task, record._replace(attempt=record.attempt - 1))


# -- claims ------------------------------------------------------------------------------------------------------------


class DropsWhatItCannotStart(Protocol):
    """A claim deletes every entry that it cannot start.

    A claim that is repeated after a lost reply finds the task running, and deletes the only entry of that task.
    """

    def leftover(self, record: Record, entry: Entry) -> bool:
        return True


class ClaimsWithoutPending(Protocol):
    """A claim starts an entry from a blocking read without checking the pending list."""

    def claim(self, state: State, me: str, entry_id: int) -> State:
        entry = entry_of(state, entry_id)
        if entry is None:
            return state
        record = state.records[entry.task]
        if self.startable(record, entry):
            return self.start(state, me, entry)
        return drop_entry(state, entry_id) if self.leftover(record, entry) else state


class DropsWhatOthersRun(ClaimsWithoutPending):
    """Both bugs together: an agent that stalled between read and claim deletes an entry that another agent now runs."""

    def leftover(self, record: Record, entry: Entry) -> bool:
        return True


class DeathsNotCounted(Protocol):
    """Deaths are not counted, so a poison task is never detected."""

    def count_death(self, record: Record) -> Record:
        return record


class ClaimsFromTheLiving(Moves):
    """A claim takes over any pending entry by idle time alone, without checking the registry."""

    def gone(self, state: State, name: str) -> bool:
        return True


class HandsBackWhatItRuns(Moves):
    """An agent treats all its pending entries as strays, including the entries that it is running."""

    def hand_back(self, state: State, process: Process) -> Iterator[Move]:
        for entry in state.entries:
            if entry.holder == process.name:
                after = self.protocol.hand_back(state, process.name, entry, self.forsaken(state, entry))
                yield Move(PROGRESS, (process.name, "hands back", entry.id), after)


class SweepsItself(Moves):
    """An agent that was presumed dead returns, sweeps first, and treats its own running task as an orphan."""

    def claims(self, state: State, me: str) -> Iterator[tuple[str, int, State]]:
        yield from super().claims(state, me)
        if state.faults.stalls:
            for entry in state.entries:
                if entry.holder == me:
                    yield FAULT, entry.id, pay(self.protocol.claim_orphan(state, me, entry), "stalls")


class BlindRenew(Protocol):
    """Renewal is a plain XCLAIM without an owner check, so two holders take the entry from each other forever."""

    def renew(self, state: State, me: str, task: int, entry_id: int, attempt: int) -> State:
        entry = entry_of(state, entry_id)
        return state if entry is None or entry.holder in (NOBODY, me) else give_entry(state, entry_id, me)


class DropsStraysOfOthers(Protocol):
    """A stray is deleted if another agent runs its task."""

    def hand_back(self, state: State, me: str, entry: Entry, forsaken: bool) -> State:
        after = super().hand_back(state, me, entry, forsaken=False)
        return drop_entry(state, entry.id) if after is state else after


class KeepsStraysOfOthers(Protocol):
    """A stray is left for its owner's next renewal, even though the owner may be dead."""

    def hand_back(self, state: State, me: str, entry: Entry, forsaken: bool) -> State:
        return super().hand_back(state, me, entry, forsaken=False)


class HandsBackStraysOfOthers(Protocol):
    """A stray is requeued immediately although its owner is running the task, so the task needlessly runs twice."""

    def hand_back(self, state: State, me: str, entry: Entry, forsaken: bool) -> State:
        return super().hand_back(state, me, entry, forsaken=True)


class DeletesConsumers(Moves):
    """XGROUP DELCONSUMER deletes a dead agent with pending entries, which are then never delivered again."""

    def timers(self, state: State) -> Iterator[Move]:
        yield from super().timers(state)
        for entry in state.entries:
            if entry.holder not in ("", LIMBO) and not alive(state, entry.holder):
                yield Move(CHOICE, ("anybody", "DELCONSUMER", entry.holder), give_entry(state, entry.id, LIMBO))

    def gone(self, state: State, name: str) -> bool:
        return name != LIMBO and super().gone(state, name)

    def claims(self, state: State, me: str) -> Iterator[tuple[str, int, State]]:
        for kind, entry_id, after in super().claims(state, me):
            entry = entry_of(state, entry_id)
            if entry and entry.holder != LIMBO:
                yield kind, entry_id, after


# -- entries -----------------------------------------------------------------------------------------------------------


class NoDedupe(Protocol):
    """IDs are not deduplicated, so every request creates the task again."""

    def enqueue(self, state: State, task: int) -> State:
        state = add_entry(state, task)
        return with_record(state, task, state.records[task]._replace(state=QUEUED, entry=state.last_entry))


class EntryForEveryRequest(Protocol):
    """The record is deduplicated, but each request adds an entry, like a raw XADD with an existing ID."""

    def enqueue(self, state: State, task: int) -> State:
        known = state.records[task].state != ABSENT
        return add_entry(state, task) if known else super().enqueue(state, task)


class NoEntryCheck(EntryForEveryRequest):
    """In addition, any entry starts a queued task, even if the record names a different entry."""

    def startable(self, record: Record, entry: Entry) -> bool:
        return record.state == QUEUED


class OrphanWhoeverRunsIt(EntryForEveryRequest):
    """In addition, a dead agent's entry is taken over even if another agent now runs its task."""

    def orphaned(self, record: Record, entry: Entry) -> bool:
        return record.state in (QUEUED, RUNNING)


class SettleWithoutAck(Protocol):
    """The entry of a settled, retried or released task stays pending with its last owner."""

    def finish_entry(self, state: State, entry: int) -> State:
        return state


class CancelLeavesEntry(Protocol):
    """Cancelling a queued task changes its record but leaves its entry."""

    def cancel(self, state: State, task: int) -> State:
        record = state.records[task]
        after = super().cancel(state, task)
        return after._replace(entries=state.entries) if record.state == QUEUED else after


class CancelledStarts(CancelLeavesEntry):
    """In addition, the claim checks only that the entry belongs to the task."""

    def startable(self, record: Record, entry: Entry) -> bool:
        return record.state != RUNNING and entry.id >= record.entry


class StraysFromAList(Moves):
    """One call lists the strays, and a second call requeues them without checking again."""

    def hand_back(self, state: State, process: Process) -> Iterator[Move]:
        known = {process.read, *(hold.entry for hold in process.holds)}
        for entry in state.entries:
            if entry.holder == process.name and entry.id not in known and not process.memory:
                listed = process._replace(memory=(entry.id, entry.task))
                yield Move(PROGRESS, (process.name, "lists stray", entry.id), with_process(state, listed))
        if process.memory:
            entry_id, task = (int(str(part)) for part in process.memory)
            after = self.protocol.requeue(drop_entry(state, entry_id), task)
            after = with_process(after, process._replace(memory=()))
            yield Move(PROGRESS, (process.name, "hands back", entry_id), after)


# -- one change in two calls -------------------------------------------------------------------------------------------


class Halves(Moves):
    """A script is split into two calls, and its sender may die between them."""

    def bad_luck(self, state: State) -> Iterator[Move]:
        yield from super().bad_luck(state)
        if state.faults.crashes:
            for process in state.processes:
                for what, after in self.first_half(state, process):
                    after = pay(without_process(after, process.name), "crashes")
                    yield Move(FAULT, (process.name, what, "and dies"), after)

    def first_half(self, state: State, process: Process) -> Iterator[tuple[str, State]]:
        raise NotImplementedError


class AckFirst(Halves):
    """The entry is acknowledged before the result is written."""

    def first_half(self, state: State, process: Process) -> Iterator[tuple[str, State]]:
        for hold in process.holds:
            yield "acks", drop_entry(state, hold.entry)


class ResultFirst(Halves):
    """The result is written before the entry is acknowledged. A leftover entry is eventually swept."""

    def first_half(self, state: State, process: Process) -> Iterator[tuple[str, State]]:
        for hold in process.holds:
            if self.protocol.owns(state.records[hold.task], process.name, hold.attempt):
                after = self.protocol.write_outcome(state, process.name, hold.task, hold.attempt, "succeed")
                yield "writes the result", after


class TimerFirst(Halves):
    """due_fire removes the timer before it adds the stream entry."""

    def first_half(self, state: State, process: Process) -> Iterator[tuple[str, State]]:
        for task in state.due:
            yield "takes the timer", state._replace(due=tuple(other for other in state.due if other != task))


class MarkFirst(Moves):
    """Enqueue marks the ID as known before it adds the entry. The client dies in between and retries."""

    def client(self, state: State) -> Iterator[Move]:
        yield from super().client(state)
        if state.faults.crashes:
            for task in state.unsure:
                if state.records[task].state == ABSENT:
                    after = with_record(state, task, Record(QUEUED))
                    yield Move(FAULT, ("client", "marks", task, "and dies"), pay(after, "crashes"))
