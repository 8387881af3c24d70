"""The correct protocol. Each method is one Lua script, and so one atomic change to Redis.

This is the shortest complete description of a task's lifecycle. `streammesh/lua` adds batches, priorities, strings and
times. Each guard is a separate method, so that `mutants.py` can remove it and `test_model.py` can show its purpose.
"""

from tests.model.state import (
    ABSENT,
    CANCELLED,
    DEAD,
    DELAYED,
    NOBODY,
    QUEUED,
    RUNNING,
    SUCCEEDED,
    Entry,
    Record,
    State,
    add_entry,
    drop_entry,
    entry_of,
    give_entry,
    with_record,
)

LEAVES = {"succeed": SUCCEEDED, "retry": DELAYED, "dead": DEAD, "release": QUEUED, "cancel": CANCELLED}


class Protocol:
    """All scripts. `retries` and `deaths` are the limits of the one capability in the model."""

    def __init__(self, retries: int = 1, deaths: int = 3) -> None:
        self.retries = retries
        self.deaths = deaths

    # -- guards ------------------------------------------------------------------------------------------------------

    def owns(self, record: Record, me: str, attempt: int) -> bool:
        """The fence: only this execution may change the task."""
        return record.state == RUNNING and record.agent == me and record.attempt == attempt

    def said_before(self, record: Record, me: str, attempt: int, outcome: str) -> bool:
        """Return whether this settle repeats an earlier settle whose reply was lost."""
        return record.agent == me and record.attempt == attempt and record.state == LEAVES[outcome]

    def startable(self, record: Record, entry: Entry) -> bool:
        return record.state == QUEUED and record.entry == entry.id

    def orphaned(self, record: Record, entry: Entry) -> bool:
        """Called only if the entry's holder is gone. That holder must also be the task's owner."""
        return self.startable(record, entry) or (
            record.state == RUNNING and record.entry == entry.id and record.agent == entry.holder
        )

    def leftover(self, record: Record, entry: Entry) -> bool:
        """Return whether no task will ever need this entry.

        A running task's entry is never a leftover. A claim repeated after a lost reply finds the task that it started.
        """
        return record.entry != entry.id

    # -- scripts -----------------------------------------------------------------------------------------------------

    def enqueue(self, state: State, task: int) -> State:
        """task_enqueue: a known id changes nothing."""
        if state.records[task].state != ABSENT:
            return state
        state = add_entry(state, task)
        return with_record(state, task, Record(QUEUED, state.last_entry))

    def claim(self, state: State, me: str, entry_id: int) -> State:
        """task_claim for an entry in the caller's pending list, read by this script or by an earlier blocking read."""
        entry = entry_of(state, entry_id)
        if entry is None or entry.holder != me:
            return state
        record = state.records[entry.task]
        if self.startable(record, entry):
            return self.start(state, me, entry)
        return drop_entry(state, entry_id) if self.leftover(record, entry) else state

    def claim_orphan(self, state: State, me: str, entry: Entry) -> State:
        """task_claim for an entry that is pending with a dead agent. A death counts only if the task was running."""
        record = state.records[entry.task]
        if not self.orphaned(record, entry):
            return drop_entry(state, entry.id) if self.leftover(record, entry) else give_entry(state, entry.id, me)
        if record.state == RUNNING:
            record = self.count_death(record)
            # Clear the owner. It may still be alive, and its late settle must not mistake this outcome for its own.
            if record.cancel:
                record = record._replace(state=CANCELLED, entry=0, agent="", result=("client", 0))
            elif record.deaths >= self.deaths:
                record = record._replace(state=DEAD, entry=0, agent="", result=("poison", 0))
            state = with_record(state, entry.task, record)
            if record.state != RUNNING:
                return drop_entry(state, entry.id)
        return self.start(give_entry(state, entry.id, me), me, entry)

    def start(self, state: State, me: str, entry: Entry) -> State:
        record = state.records[entry.task]
        return with_record(state, entry.task, record._replace(state=RUNNING, agent=me, attempt=record.attempt + 1))

    def count_death(self, record: Record) -> Record:
        return record._replace(deaths=record.deaths + 1)

    def settle(self, state: State, me: str, task: int, entry: int, attempt: int, outcome: str) -> tuple[State, str]:
        """task_settle: write the result, acknowledge and delete the entry, and make the next transition, atomically."""
        record = state.records[task]
        if not self.owns(record, me, attempt):
            return state, "ok" if self.said_before(record, me, attempt, outcome) else "stale"
        return self.write_outcome(self.finish_entry(state, entry), me, task, attempt, outcome), "ok"

    def finish_entry(self, state: State, entry: int) -> State:
        return drop_entry(state, entry)

    def write_outcome(self, state: State, me: str, task: int, attempt: int, outcome: str) -> State:
        record = state.records[task]
        if outcome == "release":
            return self.requeue(state, task)
        if outcome == "retry":
            record = record._replace(state=DELAYED, entry=0, failures=record.failures + 1)
            return with_record(state, task, record)._replace(due=(*state.due, task))
        record = record._replace(state=LEAVES[outcome], entry=0, result=(me, attempt))
        return with_record(state, task, record)

    def requeue(self, state: State, task: int) -> State:
        state = add_entry(state, task)
        return with_record(state, task, state.records[task]._replace(state=QUEUED, entry=state.last_entry))

    def renew(self, state: State, me: str, task: int, entry_id: int, attempt: int) -> State:
        """task_renew for a held task.

        If the caller still owns the task, the entry moves back to the caller's pending list.
        """
        entry = entry_of(state, entry_id)
        if entry is None or entry.holder in (NOBODY, me) or not self.owns(state.records[task], me, attempt):
            return state
        return give_entry(state, entry_id, me)

    def hand_back(self, state: State, me: str, entry: Entry, forsaken: bool) -> State:
        """task_renew for strays: entries that the caller does not know are pending with it, because a reply was lost.

        If the group was recreated, another agent may be running a stray's task. That stray waits for the owner's next
        renewal. After many leases without a renewal, the stray is `forsaken` and is requeued.
        """
        record = state.records[entry.task]
        mine = record.state == RUNNING and record.agent == me and record.entry == entry.id
        if mine or self.startable(record, entry):
            return self.requeue(drop_entry(state, entry.id), entry.task)
        if self.leftover(record, entry):
            return drop_entry(state, entry.id)
        return self.requeue(drop_entry(state, entry.id), entry.task) if forsaken else state

    def due_fire(self, state: State, task: int) -> State:
        if state.records[task].state != DELAYED or task not in state.due:
            return state
        return self.requeue(state._replace(due=tuple(other for other in state.due if other != task)), task)

    def cancel(self, state: State, task: int) -> State:
        record = state.records[task]
        if record.state == RUNNING:
            return with_record(state, task, record._replace(cancel=True))
        if record.state == QUEUED:
            state = self.finish_entry(state, record.entry)
        elif record.state == DELAYED:
            state = state._replace(due=tuple(other for other in state.due if other != task))
        else:
            return state
        return with_record(state, task, record._replace(state=CANCELLED, entry=0, agent="", result=("client", 0)))
