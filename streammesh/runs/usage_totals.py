"""Reads the token usage of a run, or of a run with its children and the runs of its roles."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from streammesh.errors import RunNotFound
from streammesh.runs.archive.file_format import StreamedRun
from streammesh.runs.child_ids import child_id, role_run_id
from streammesh.runs.engine.earlier_calls import StartedIds
from streammesh.runs.engine.journal_records import Record, inherited_count, kind_of, read_record, sent_again, untyped
from streammesh.runs.run_store import Journal
from streammesh.runs.token_usage import TeamUsage, TokenUsage, UsageCounter, needs_result
from streammesh.wire.roles import MAX_VOTE_ID_CHARS


async def run_usage(journal: Journal, id: str) -> TokenUsage:
    """Return the usage of one run. Raises RunNotFound."""

    async def count(run: StreamedRun) -> TokenUsage:
        counter = UsageCounter()
        async for record in _records(journal, run):
            counter.add(record)
        return counter.total

    return await journal.stream(id, count)


async def team_usage(journal: Journal, id: str) -> TeamUsage:
    """Return the usage of a run and all its descendants. Raises RunNotFound."""
    total, members = TeamUsage(), [await _read(journal, id)]
    while members:
        member = members.pop()
        total += member.usage
        missing = [f"the earlier generations of run {member.id}"] if member.has_continued else []
        for child in member.children:
            if found := await _child(journal, member, child):
                members.append(found)
            else:
                missing.append(f"run {child}")
        for identity, panel in member.panels.items():
            for role in panel.roles:
                runs = await _role_runs(journal, member, identity, role)
                members += runs.values()
                if not runs or len(runs) < max(runs) or panel.asked_after(role, runs[max(runs)].head):
                    missing.append(f"role {role} of run {member.id}")
        total += TeamUsage(missing=tuple(dict.fromkeys(missing)))
    return total


@dataclass(slots=True)
class _Panel:
    """A vote or collection among roles, with its repetitions in the run's retries."""

    roles: list[str]
    commands: int = 0
    #: The journaled results by vote ID, oldest first.
    results: dict[str, dict[str, Any]] = field(default_factory=dict)

    def asked_after(self, role: str, head: Mapping[str, str]) -> bool:
        """Return whether a runoff or a retry has asked the role after the run with this record had answered."""
        if not self.results:
            return False
        *_, last = self.results.values()
        if last.get("round", 1) > int(head.get("round", "1").split()[0]):
            return True
        answered = self.results.get(head.get("answers", "").rpartition("/")[0], last)
        # A retry asks the absent roles, or else all.
        absent = [*dict(answered.get("invalid", ())), *answered.get("silent", ())]
        return answered is not last and (role in absent or not absent)


@dataclass(slots=True)
class _Member:
    """One run of a team, with the work that it has started."""

    id: str
    head: Mapping[str, str]
    usage: TokenUsage
    has_continued: bool = False
    children: list[str] = field(default_factory=list)
    #: By the identity from which the IDs of the roles' runs follow.
    panels: dict[str, _Panel] = field(default_factory=dict)

    def add_work(self, records: dict[int, Record]) -> None:
        """Note the children and panels among the records of a journal, which are given by index."""
        start, listed = records[0], [*records.values()]
        ids, inherited, reissued = StartedIds(self.id, listed), inherited_count(listed), sent_again("reissued", listed)
        life, generation = start.get("life", ""), start.get("generation", 0)
        # Replacing a run raises its generation too, but also sets its start time.
        self.has_continued = generation > 0 and not inherited and start.get("at") != self.head.get("started_at")
        by_path: dict[str, _Panel] = {}
        for index, record in records.items():
            path = record.get("path", "")
            if "unsent" in record or (index < inherited and path not in reissued[0]):
                continue
            if kind_of(record) == "child":
                self.children.append(ids.of(index, record))
            elif "roles" in record:
                # A fork's inherited votes, and those of older journals, take their identity from the path.
                first, retries = record.get("first", (path, 0))
                identity = record.get("identity") if index >= inherited else None
                identity = identity or child_id(self.id, first, life, generation, MAX_VOTE_ID_CHARS, retries)
                by_path[path] = self.panels.setdefault(identity, _Panel(record["roles"]))
                by_path[path].commands += 1
            elif (panel := by_path.get(record.get("of", ""))) and isinstance(result := record.get("result"), dict):
                panel.results[result.get("id", "")] = result
        self.children = [*dict.fromkeys(self.children)]


async def _records(journal: Journal, run: StreamedRun) -> AsyncIterator[Record]:
    async for text in run.texts:
        if needs_result(record := read_record(text)):
            await journal.values.fill([untyped(record)])
        yield record


async def _read(journal: Journal, id: str) -> _Member:
    async def read(run: StreamedRun) -> _Member:
        counter, kept, votes, index = UsageCounter(), dict[int, Record](), set[str](), 0
        async for record in _records(journal, run):
            counter.add(record)
            if "roles" in record:
                votes.add(record["path"])
            if kind_of(record) in ("start", "reissued", "child") or "roles" in record or record.get("of") in votes:
                kept[index] = record
            index += 1
        member = _Member(id, run.head.fields, counter.total)
        if kept:
            member.add_work(kept)
        return member

    return await journal.stream(id, read)


async def _child(journal: Journal, parent: _Member, id: str) -> _Member | None:
    try:
        member = await _read(journal, id)
    except RunNotFound:
        return None
    # An unrelated run may have the ID of a named child.
    return member if member.head.get("parent") == parent.id else None


async def _role_runs(journal: Journal, parent: _Member, identity: str, role: str) -> dict[int, _Member]:
    """Return a role's runs by number. An earlier one may have expired, so the search does not stop at a gap."""
    # Each vote can have a runoff.
    runs, number, most = dict[int, _Member](), 1, 2 * parent.panels[identity].commands
    while number <= most or number - 1 in runs:
        if found := await _child(journal, parent, role_run_id(identity, role, number)):
            runs[number] = found
        number += 1
    return runs
