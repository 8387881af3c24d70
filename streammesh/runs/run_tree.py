"""Follows the links between runs: down to children and roles, and up to the top-level run."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import NamedTuple

from streammesh.runs.record import RunRecord
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def heads_of(store: Store, keys: Keys, ids: Iterable[str]) -> dict[str, RunRecord]:
    """Return the records of runs by ID. The record of a run that does not exist has no fields."""
    unique = [*dict.fromkeys(ids)]
    replies = await store.commands(("HGETALL", keys.run(id)) for id in unique)
    return {id: RunRecord(id, fields_of(reply)) for id, reply in zip(unique, replies, strict=True)}


async def with_descendants(
    store: Store, keys: Keys, head: RunRecord, *, detached: bool = False
) -> AsyncIterator[tuple[RunRecord, tuple[str, ...]]]:
    """Yield a run and the children and roles that it awaits at any depth, each with the workflows that lead to it."""
    above: dict[str, tuple[str, ...]] = {head.id: ()}
    level = [head]
    while level:
        children: dict[str, tuple[str, ...]] = {}
        for run in level:
            workflows = (*above[run.id], run.workflow)
            yield run, workflows
            targets = [target.split(" ") for target in run.open.values() if target.startswith(("child ", "vote "))]
            ids = [words[1] for words in targets if words[0] == "child" and (detached or words[-1] != "detached")]
            ids += await _role_runs(store, keys, [words[1] for words in targets if words[0] == "vote"])
            children |= {id: workflows for id in ids if id not in above}
        above |= children
        level = [*(await heads_of(store, keys, children)).values()]


class Case(NamedTuple):
    """A run's top-level run, and the headers that say whose the run is."""

    root: str
    headers: dict[str, str]


async def cases_of(store: Store, keys: Keys, heads: Sequence[RunRecord]) -> dict[str, Case]:
    """Return each run's case by ID. If an ancestor has left Redis, that ancestor is the last one known.

    A run that several customers have joined has the first one's headers, and passes them on. Those are left out.
    """
    links = {head.id: (head.fields.get("parent"), head.fields.get("shared_by")) for head in heads}
    while unread := [*{parent for parent, _ in links.values() if parent and parent not in links}]:
        replies = await store.commands(("HMGET", keys.run(id), "parent", "shared_by") for id in unread)
        links |= {id: (*(list_of(reply) or (None, None)),) for id, reply in zip(unread, replies, strict=True)}
    joined = await heads_of(store, keys, shared) if (shared := [id for id in links if links[id][1]]) else {}

    def case(head: RunRecord) -> Case:
        chain, headers = [head.id], head.headers
        while (parent := links[chain[-1]][0]) and parent not in chain:
            chain.append(parent)
        for run in (joined[id] for id in chain if id in joined):
            for name in run.fields.get("shared_by", "").split():
                if headers.get(name) == run.headers.get(name):
                    headers.pop(name, None)
        return Case(chain[-1], headers)

    return {head.id: case(head) for head in heads}


async def _role_runs(store: Store, keys: Keys, votes: Sequence[str]) -> list[str]:
    """Return the IDs of the runs that answer for the roles of votes. See lua/lib/role_tasks.lua."""
    tasks = [task for pairs in await _field(store, map(keys.vote, votes), "tasks") for task in pairs.split()[1::2]]
    return [run for run in await _field(store, map(keys.task, tasks), "follows") if run]


async def _field(store: Store, hashes: Iterable[str], name: str) -> list[str]:
    """Read one field of several hashes. A missing field is ''."""
    replies = await store.commands(("HGET", key, name) for key in hashes)
    return [reply if isinstance(reply, str) else "" for reply in replies]
