"""The inspection script is read-only and bounded, and needs no other permissions."""

from __future__ import annotations

import re

from tests.inspection.test_acl_roles import reached
from tests.lua.run_shard import Doing, Runs, task
from tests.lua.shard import New, Shard, complete, dead, fail, reject

FIELDS = ("state", "enqueued_at", "capability", "entry")
HEAD = ("state", "started_at", "capability", "version")
OPEN = " queued running delayed "
ALL = f"{OPEN}succeeded failed cancelled expired dead "


def tasks(
    shard: Shard, states: str = ALL, *, most: int = 100, limit: int = 50, capability: str = "", **header: str
) -> tuple[int, list[str]]:
    """(whether that is all, ids)"""
    sent = [word for name, value in header.items() for word in (f"header.{name}", value)]
    if sent:
        words = ["task_search", most, limit, "~", capability, "", "", states, *[""] * 4, len(sent), *sent, *FIELDS]
        ((_, rows, bound, _),) = shard.run("look", len(words), *words)
        return int(not bound), [row[0] for row in rows]
    words = ["tasks", most, limit, 100, capability, "", states, *FIELDS]
    ((complete_, rows, _),) = shard.run("look", len(words), *words)
    return complete_, [row[0] for row in rows]


def runs_in(shard: Shard, states: str, workflow: str = "", *, most: int = 100) -> list[str]:
    words = ["run_search", most, 50, "~", workflow, "", "", states, *[""] * 4, 0, *HEAD, "entry"]
    ((_, rows, _, others),) = shard.run("look", len(words), *words)
    return list(dict.fromkeys(row[0] for row in (*rows, *others)))


def test_inspection_script_only_reads_and_never_scans_all_keys() -> None:
    called = set(re.findall(r"(?:redis\.p?call|see|attempt)\('(\w+)'", reached("look")))
    assert called <= {
        *("EXISTS", "HGET", "HGETALL", "HKEYS", "HLEN", "HMGET", "LLEN", "LRANGE", "SCARD", "SISMEMBER", "SMEMBERS"),
        *("SRANDMEMBER", "SSCAN", "TIME", "XINFO", "XLEN", "XPENDING", "XRANGE", "XREVRANGE", "ZCARD", "ZRANGE"),
        *("GET", "PTTL", "ZCOUNT", "ZLEXCOUNT"),
    }


def test_task_listing_finds_tasks_in_every_state(shard: Shard) -> None:
    shard.settle("ann.1", complete(shard.running("done")))
    shard.settle("ann.1", dead(shard.running("dead")))
    shard.settle("ann.1", reject(shard.running("failed")))
    shard.running("running")
    shard.enqueue(New("queued", extra={"header.user": "ada"}), New("later", when="+5000"), New("low", priority="low"))
    shard.raw(payload="{}")
    shard.new("mine", to="bob.2")
    complete_, ids = tasks(shard)
    assert complete_
    assert {id.partition("~")[0] for id in ids} == {
        *("done", "dead", "failed", "running", "queued", "later", "low", "mine", shard.raw_word("tasks:x"))
    }
    assert set(tasks(shard, " running ")[1]) == {"running"}
    assert set(tasks(shard, " dead failed ")[1]) == {"dead", "failed"}
    assert tasks(shard, OPEN, user="ada")[1] == ["queued"]
    assert tasks(shard, OPEN, capability="y")[1] == []
    assert tasks(shard, " queued ", limit=1)[1] != []


def test_task_listing_is_bounded_and_reports_truncation(shard: Shard) -> None:
    shard.enqueue(*(New(f"t{n}") for n in range(60)))
    shard.enqueue(New("old", "{}", extra={"header.user": "ada"}), *(New(f"u{n}") for n in range(30)))
    assert tasks(shard, " queued ", most=10)[0] == 0
    assert tasks(shard, " queued ", most=10, user="ada") == (1, ["old"])


def test_retried_task_is_listed_under_its_current_state(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a")))
    shard.retry("a")
    assert tasks(shard, " dead ")[1] == []
    assert tasks(shard, " queued ")[1] == ["a"]
    shard.settle("ann.1", fail(shard.take()))
    assert tasks(shard)[1] == ["a"]


def test_inspection_lists_and_counts_runs_by_state(shard: Shard) -> None:
    runs = Runs(shard)
    runs.parked("waits", task())
    for state in ("succeeded", "failed", "cancelled"):
        runs.do(runs.running(state), state, "1")
    runs.do(runs.running("broken"), "stuck", "why")
    runs.start("held")
    runs.act("pause", "held")
    runs.running("busy")
    runs.start("new")
    shard.raw("runs:w", payload="{}")
    every = " queued running parked paused stuck succeeded failed cancelled "
    found = {id.partition("~")[0] for id in runs_in(shard, every)}
    raw = shard.raw_word("runs:w")
    assert found == {"waits", "succeeded", "failed", "cancelled", "broken", "held", "busy", "new", raw}
    assert set(runs_in(shard, " stuck paused ")) == {"broken", "held"}
    assert runs_in(shard, " failed ") == ["failed"]
    assert runs_in(shard, every, "other") == []
    ((complete_, _, rows),) = shard.run("look", 2, "runs", 100)
    assert (complete_, rows) == (1, [["w", 2, 1, "1", "1", "1", "1", "1", "1", 1, 0]])


def test_terminated_run_is_removed_from_all_open_state_counts(shard: Shard) -> None:
    """Through every wait that there is."""
    runs = Runs(shard)
    runs.parked()
    runs.signal()
    one = runs.take()
    runs.commit(Doing(one, "park", number="9"))
    runs.act("pause")
    runs.act("resume")
    runs.act("terminate")
    ((_, _, rows),) = shard.run("look", 2, "runs", 100)
    assert rows == [["w", 0, 0, "0", "0", None, None, None, "1", 0, 0]]
