"""`run_commit` gives the same replies and leaves the same keys with and without its quick part."""

from __future__ import annotations

import contextlib
import json
import random
from collections.abc import Iterator
from typing import Any

import pytest
import redis

from streammesh.store.scripts import load_script
from tests.lua.run_shard import Doing, Runs
from tests.lua.shard import KEEP
from tests.lua.test_quick_parts import LARGE, Frozen
from tests.support.seeds import seeds
from tests.support.servers import Server

RUNS = ("a", "b", "c")
#: Other scripts can leave these fields in the head of a claimed run.
UNUSUAL_HEADS = (
    *({"state": state} for state in ("queued", "paused", "cancelled")),
    {"agent": "bob.2"},
    {"attempt": "3"},
    {"paused": "1"},
    {"wedged": "1", "wedged_at": "1"},
    {"deaths": "1", "tried": "0"},
    {"reread": "1"},
    {"releasing": "1"},
    {"held": " timer.0", "open timer.0": "timer 1 timeout 0"},
    {"commit": "1.7000000001", "committed_at": "1"},
)
#: A mistake that fails every call that the quick part does not complete.
ONLY_QUICK = ("local lib\n", "local lib = error('not quick')\n")


class Commits:
    """Generates runs in usual and unusual states, and batches of commits for them."""

    def __init__(self, shard: Frozen, seed: int) -> None:
        self.shard, self.random = shard, random.Random(seed)
        self.count = 0
        shard.redis.xgroup_create(shard.key("runs:w"), "agents", "0", mkstream=True)
        shard.pin_entry_ids("runs:w")
        shard.run("value_put", LARGE.id, "redis", 0, "{}", 1)

    def rarely(self, usual: Any, *others: Any) -> Any:
        return self.random.choice(others) if self.random.random() < 0.12 else usual

    def record(self, result: Any = 1) -> str:
        self.count += 1
        fields = {"what": "step", "path": "s.0", "name": "charge_card" * 8, "result": result, "at": self.count}
        return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).replace('"LARGE"', LARGE.text)

    def create(self, id: str, attempt: int) -> list[str]:
        """Write a run's head and journal, and return the journal."""
        head, journal = self.shard.key(f"run:{id}"), self.shard.key(f"journal:{id}")
        fields = {"state": "running", "agent": "ann.1", "attempt": attempt, "capability": "w", "entry": "1-1"}
        if attempt > 1:
            fields |= {"tries": "1", "misfits": "bob.2", "wedged_at": "1", "tried": "1"}
        fields |= self.random.choice(({}, {"working": "1"}, {"working": attempt}))
        if self.random.random() < 0.3:
            fields |= self.random.choice(UNUSUAL_HEADS)
        records = [self.record("x" * self.random.choice((0, 50))) for _ in range(self.random.randint(1, 4))]
        with self.shard.redis.pipeline() as writes:
            writes.delete(head, journal, self.shard.key(f"large:{id}"))
            writes.hset(head, mapping=fields).rpush(journal, *records)
            if self.random.random() < 0.06:
                key = self.random.choice((head, journal))
                writes.delete(key) if self.random.random() < 0.5 else writes.set(key, "of the wrong type")
            writes.execute()
        return records

    def item(self, id: str) -> list[Any]:
        attempt = self.random.choice((1, 2))
        journal = self.create(id, attempt)
        # Others have appended a record, or Redis has lost one.
        read = self.rarely(journal, journal[:-1] or journal, [*journal, self.record()], [*journal[:-1], self.record()])
        checked = self.random.choice((1, 1, len(read)))
        # Suffixes that happen to match are no proof that the journal has no further records.
        suffixes = "".join(record[-40:] for record in self.rarely(read[-checked:], journal[len(read) - checked :]))
        padding = 16_384 - len(self.record(""))
        result = self.random.choice((*[1] * 12, "ü ü", "x" * padding, "x" * (padding + 2), "LARGE"))
        records = self.rarely([self.record(result)], [], [self.record(), self.record()])
        effects = self.rarely([], ["suspect", "", 0], ["wait", "wait.0", 1, "wait"])
        then = self.rarely("continue", "park")
        value = self.random.choice(("", "", "working", "waiting")) if then == "continue" else ""
        header = f"{attempt} {self.count} {len(read)} {checked} {then} {KEEP} {len(records)} {int(bool(effects))} {id}"
        return [header, suffixes, value, *records, *effects]

    def outcomes(self, batches: int) -> Iterator[Any]:
        """Yield each batch with its replies and all keys. Some batches are repeated, as after a lost reply."""
        journal = self.shard.key(f"journal:{RUNS[0]}")
        for _ in range(batches):
            items = [self.item(id) for id in RUNS[: self.random.choice((1, 1, 2, 3))]]
            args = ["ann.1", len(items), *(arg for item in items for arg in item)]
            for again in range(self.random.choice((1, 1, 2))):
                if again and self.random.random() < 0.5 and self.shard.redis.type(journal) == "list":
                    # The commit token alone must show the repetition.
                    self.shard.redis.rpop(journal)
                yield items, self.shard.run("run_commit", *args), self.shard.contents()
            self.shard.redis.delete(self.shard.key("events"))


def outcomes(server: Server, namespace: str, seed: int, *, quick: bool, mistake: tuple[str, str] = ("", "")) -> list:
    with contextlib.closing(Frozen(server.scratch, namespace, quick=quick)) as shard:
        shard.mistake = mistake
        try:
            return list(Commits(shard, seed).outcomes(200))
        finally:
            server.clear()


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, with_slow=20))
def test_quick_part_and_script_agree_on_generated_commits(each_server: Server, namespace: str, seed: int) -> None:
    quick, general = (outcomes(each_server, namespace, seed, quick=quick) for quick in (True, False))
    for ours, theirs in zip(quick, general, strict=True):
        assert ours == theirs
    assert {reply[0] for _, replies, _ in quick for reply in replies} >= {"ok", "fenced"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake",
    [
        (" or #record > 16384", ""),
        (" or string.find(record, '$large', 1, true)", ""),
        ("run[1] ~= 'running' or run[2]", "not run[1] or run[2]"),
        (" or run[2] ~= ARGV[1]", ""),
        (" or run[3] ~= attempt", ""),
        (" or run[4] == token", ""),
        ("or run[5] or run[6]", "or run[6]"),
        ("or run[6] or run[7]", "or run[7]"),
        ("or run[7] or run[8]", "or run[8]"),
        ("or run[8] or run[9]", "or run[9]"),
        ("or run[8] or run[9]", "or run[8]"),
        (" or #last ~= tonumber(checked)", ""),
        ("suffixes ~= ARGV[i + 1]", "false"),
        ("if attempt ~= '1' then redis.call('HDEL', key, 'tries'", "if false then redis.call('HDEL', key, 'tries'"),
        ("seen, 'working', attempt)", "seen)"),
        ("if value == 'waiting' then", "if false then"),
        ("local i = 3 + 4 * #replies", "local i = 3"),
    ],
)
def test_comparison_detects_a_mistake_in_the_quick_part(
    each_server: Server, namespace: str, mistake: tuple[str, str]
) -> None:
    def differs(seed: int) -> bool:
        wrong = outcomes(each_server, namespace, seed, quick=True, mistake=mistake)
        return wrong != outcomes(each_server, namespace, seed, quick=False)

    assert load_script("run_commit").text.count(mistake[0]) == 1
    assert any(map(differs, range(5)))


def test_local_steps_of_claimed_runs_need_only_the_quick_part(each_server: Server, namespace: str) -> None:
    with contextlib.closing(Frozen(each_server.url, namespace, quick=True)) as shard:
        runs = Runs(shard)
        first, second = runs.running("a"), runs.running("b")
        shard.mistake = ONLY_QUICK
        step = [{"what": "step", "path": "s.0", "result": 1}]
        assert runs.commit(Doing(first, records=step), Doing(second, records=step)) == [["ok"], ["ok"]]
        assert runs.do(first, "continue", "working", records=step, number="2") == "ok"
        with pytest.raises(redis.ResponseError, match="not quick"):
            runs.do(first, "park", number="3")
