"""Fixtures for the script tests. The tests share one shard per server, which is checked after each test."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

import pytest

from streammesh.wire import keys
from tests.lua.shard import Shard
from tests.support.servers import Server
from tests.support.state_tables import NOUNS, Arrow, arrows

#: Non-terminal states of tasks, runs, auctions and votes.
OPEN = ("queued", "delayed", "running", "parked", "paused", "stuck", "open", "deciding", "awarded", "working")
#: Maps a kind of key to the kind of record that it expires with.
HEADS = {
    "task": "task",
    "run": "run",
    "journal": "run",
    "large": "run",
    "auction": "auction",
    "bids": "auction",
    "auction-audit": "auction",
    "vote": "vote",
    "ballots": "vote",
    "vote-audit": "vote",
    "bulk": "bulk",
    "chosen": "bulk",
}


#: How many script calls are watched per test. Tests that make hundreds of calls measure something else.
WATCHED = 60
#: Reads the state of every record in a shard, as a flat list that alternates '<noun>:<id>' and state.
LOOK = """local out = {}
for _, key in ipairs(redis.call('KEYS', ARGV[1] .. '*')) do
  local word = string.sub(key, #ARGV[1] + 1)
  if string.find(ARGV[2], ' ' .. (string.match(word, '^(%l+):') or '-') .. ' ', 1, true) then
    local state = redis.pcall('HGET', key, 'state')
    if type(state) == 'string' then out[#out + 1] = word; out[#out + 1] = state end
  end
end
return out"""


class Watched(Shard):
    """A shard that records the state transitions that its scripts make."""

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(url, namespace)
        self.taken: set[tuple[str, Arrow]] = set()
        self._left = WATCHED

    def run(self, name: str, *args: Any, streams: Sequence[str] = ()) -> Any:
        self._left -= 1
        if self._left < 0:
            return super().run(name, *args, streams=streams)
        before = self._states()
        try:
            return super().run(name, *args, streams=streams)
        finally:
            after = self._states()
            for word in before.keys() | after.keys():
                begin, end = before.get(word, "gone"), after.get(word, "gone")
                if begin != end:
                    self.taken.add((word.partition(":")[0], (begin, end, name)))

    def _states(self) -> dict[str, str]:
        flat = self.redis.eval(LOOK, 0, self.prefix, f" {' '.join(NOUNS)} ")
        return dict(zip(flat[::2], flat[1::2], strict=True))

    def unlisted(self) -> list[tuple[str, Arrow]]:
        """Return the transitions that streammesh/lua/README.md does not list."""

        def listed(noun: str, arrow: Arrow) -> bool:
            begin, end, script = arrow
            # If the stream cannot accept an entry, a task that would be queued becomes dead, and a run waits.
            instead = {"task": "dead", "run": "parked", "auction": "failed"}.get(noun)
            return arrow in arrows(noun) or (end == instead and (begin, "queued", script) in arrows(noun))

        return sorted(one for one in self.taken if not listed(*one))


@pytest.fixture
def shard(each_server: Server, namespace: str) -> Iterator[Shard]:
    """An empty shard, which is checked and cleared after the test.

    The test fails if a script makes a transition that streammesh/lua/README.md does not list.
    """
    one = Watched(each_server.scratch, namespace)
    try:
        yield one
        assert one.unlisted() == []
        assert leaked_keys(one) == []
        assert drifted(one) == []
    finally:
        one.close()
        each_server.clear()


@cache
def _listed() -> list[tuple[re.Pattern[str], str, bool]]:
    """Return (name, type, whether it expires) for every key in streammesh/wire/keys.py."""
    rows = re.findall(r"^ +\{mesh\}:(\S+) +([A-Z]+) +(.*)$", keys.__doc__ or "", re.M)
    assert len(rows) > 10, "the list in streammesh/wire/keys.py is not what it was"
    return [
        (re.compile(re.sub(r"<\w+>", r"[^{}]+", re.escape(name)) + r"\Z"), type, "TTL" in text)
        for name, type, text in rows
    ]


def leaked_keys(shard: Shard) -> list[str]:
    """Return keys that streammesh/wire/keys.py does not list, that have the wrong type, or that lack a required TTL."""
    found = sorted(shard.redis.scan_iter(shard.prefix + "*", count=10_000))
    pipe = shard.redis.pipeline(transaction=False)
    for key in found:
        # A key that belongs to an ID expires together with the record of that ID.
        word, _, id = key.removeprefix(shard.prefix).partition(":")
        pipe.type(key).pttl(key).hget(shard.key(f"{HEADS.get(word, word)}:{id}"), "state")
    replies = pipe.execute(raise_on_error=False)
    broken = []
    for key, kind, ttl, state in zip(found, replies[::3], replies[1::3], replies[2::3], strict=True):
        if ttl == -2:
            continue  # The key has expired since the scan.
        word, ends = key.removeprefix(shard.prefix), ttl >= 0
        listed = [(type, ttl) for name, type, ttl in _listed() if name.match(word)]
        if kind.upper() not in [type for type, _ in listed]:
            broken.append(f"{word} is a {kind}, which is not listed")
        elif word.startswith("unique:"):
            # The key expires with the task that holds it, unless that task's record was deleted.
            state = shard.redis.hget(shard.key(f"task:{shard.redis.get(key).split()[0]}"), "state")
            if ends == (state in OPEN) and state is not None:
                broken.append(f"{word} {'ends' if ends else 'has no TTL'}, and its task is {state}")
        elif word.partition(":")[0] in HEADS:
            if ends == (state in OPEN):
                broken.append(f"{word} is {state} and {'ends' if ends else 'has no TTL'}")
        elif ends != any(ttl for _, ttl in listed):
            broken.append(f"{word} {'ends' if ends else 'has no TTL'}")
    return broken


def drifted(shard: Shard) -> list[str]:
    """Return the differences between the mesh's records and its indexes and counters.

    The same scripts update both, and nothing repairs a difference later.
    """
    wrong, tally, halted = [], Counter[tuple[str, str]](), set()
    for key in shard.redis.scan_iter(shard.prefix + "*", count=10_000, _type="hash"):
        word, _, id = key.removeprefix(shard.prefix).partition(":")
        if word not in ("task", "run"):
            continue
        state, name, version = shard.redis.hmget(key, "state", "capability", "version")
        name = f"{name}@{version}" if (version or "1") != "1" else name
        if word == "task" and state in ("succeeded", "failed", "cancelled", "expired", "dead"):
            wrong += _missing(shard, f"ended:{state}:{name}", id)
        elif word == "run" and state:
            wrong += _missing(shard, f"started:{name}", id)
            group = state if state in ("succeeded", "failed", "cancelled") else "open"
            position = f"{shard.redis.hget(key, 'started_at')} {id}"
            if shard.redis.zscore(shard.key(f"started:~{group}:{name}"), position) is None:
                wrong.append(f"{id} is not in the {group} index")
            if state in ("parked", "paused", "stuck"):
                tally[name, state] += 1
            halted |= {id} if state in ("paused", "stuck") else set()
    for key in shard.redis.scan_iter(shard.prefix + "tally:*", count=10_000):
        name = key.removeprefix(shard.prefix + "tally:")
        for state in ("parked", "paused", "stuck"):
            said = int(shard.redis.hget(key, state) or 0)
            if said != tally.pop((name, state), 0):
                wrong.append(f"{said} runs of {name} are said to be {state}")
    if halted != set(shard.redis.zrange(shard.key("halted-runs"), 0, -1)):
        wrong.append(f"the runs that wait for a person are {halted}")
    return wrong + [f"{count} runs of {name} are {state}, and not counted" for (name, state), count in tally.items()]


def _missing(shard: Shard, listed: str, id: str) -> list[str]:
    ids = shard.redis.lrange(shard.key(listed), 0, -1)
    return [] if id in ids or len(ids) >= 200 else [f"{id} is not in {listed}"]
