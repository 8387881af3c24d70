"""When Redis is out of memory, scripts that add work fail before their first write.

Scripts that drain work still run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from streammesh.errors import ServerFull
from streammesh.store import scripts
from streammesh.store.script_rules import scripts_with
from streammesh.store.store import Store
from tests.lua.shard import New, Shard, complete, dead, fail, release

THROTTLED = scripts_with("throttled")


@pytest.fixture(autouse=True)
def _agents_use_the_headroom(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send the variant with which an agent repeats a refused call."""
    linked = Store.script

    def script(store: Store, name: str) -> scripts.Script:
        return scripts.allowing_oom(linked(store, name)) if name in THROTTLED else linked(store, name)

    monkeypatch.setattr(Store, "script", script)


@contextmanager
def no_memory(shard: Shard) -> Iterator[None]:
    shard.redis.config_set("maxmemory", "1")
    try:
        yield
    finally:
        shard.redis.config_set("maxmemory", "0")


def test_scripts_that_add_work_raise_server_full_and_change_nothing(shard: Shard) -> None:
    ann = shard.join("ann", "x")
    shard.settle(ann, dead(shard.running("dead", ann)))
    shard.new("a")
    before = shard.dump()
    with no_memory(shard):
        for refused in (
            lambda: shard.enqueue(New("b"), New("c", when="+5"), New("d", to=ann)),
            lambda: shard.send(ann, id="m", type="tell", payload="1"),
            lambda: shard.retry("dead"),
        ):
            with pytest.raises(ServerFull):
                refused()
    assert shard.dump() == before


def test_claims_timers_and_settlement_work_when_memory_is_full(shard: Shard) -> None:
    """Claims and timers must run, else no memory would ever become free."""
    shard.enqueue(*(New(f"t{n}") for n in range(6)), New("later", when="1"))
    with no_memory(shard):
        assert shard.run("mesh_open", 1, 1, "mesh")[1:5] == ["1", "1", "", "mesh"]  # or no agent could come to help
        assert shard.fire() == (1, "")
        assert shard.sweep("ann.1") == ([], [])
        items = shard.claim("ann.1", 5)
        assert shard.renew("ann.1", items) == ([], [], 0)
        one, two, three, four, five = items
        verdicts = shard.settle("ann.1", complete(one), dead(two), fail(three), release(four), complete(five))
        assert verdicts == ["ok"] * 5
        assert shard.cancel("t3") == ["ok"]
    assert [shard.state(f"t{n}") for n in range(6)] == [
        "succeeded",
        "dead",
        "delayed",
        "cancelled",
        "succeeded",
        "queued",
    ]


def test_pause_and_resume_work_when_memory_is_full(shard: Shard) -> None:
    with no_memory(shard):
        assert shard.run("capability_pause", "x", "pause", "ann") == 1
        assert shard.redis.hget(shard.key("cap:x"), "paused") == "ann"
        assert shard.run("capability_pause", "x", "resume", "ann") == 1
    assert [fields["type"] for fields in shard.entries("control").values()] == ["pause", "resume"]


def test_heartbeats_and_agent_expiry_work_when_memory_is_full(shard: Shard) -> None:
    shard.join("ann", "x")
    shard.new("a", to="ann.1")
    with no_memory(shard):
        assert shard.beat("ann.1", "x") == "ok"
        assert shard.join("bob", "x") == "bob.2"
        shard.open("bob.2")
        shard.crash("ann.1")
        assert shard.bury_agents() == (["ann.1"], ["bob.2"])
        assert shard.drain("ann.1") == ("ok", 1, 0)
        assert shard.leave("bob.2", "x") == "ok"
    assert shard.take("cal.3").id == "a"


def test_tasks_of_a_crashed_agent_are_taken_over_when_memory_is_full(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.crash("ann.1")
    with no_memory(shard):
        assert shard.sweep("bob.2")[0] == [("tasks:x", "ann.1")]
        assert shard.take("bob.2", orphans=[("tasks:x", "ann.1")]).attempt == 2


def test_wait_and_progress_work_when_memory_is_full(shard: Shard) -> None:
    shard.running("a")
    with no_memory(shard):
        assert shard.wait("cli", "a") == [("running", "", "")]
        assert shard.run("task_progress", "a", "ann.1", 1, "1") == "ok"


def test_script_missing_from_the_server_cache_is_sent_again(shard: Shard) -> None:
    shard.new("a")
    shard.redis.script_flush()
    assert shard.take().id == "a"
    shard.redis.script_flush()
    assert shard.renew("ann.1") == ([], [], 0)


def test_task_that_skipped_the_queue_stays_with_its_agent_when_the_queue_reaches_it(shard: Shard) -> None:
    entry = shard.new("a")
    shard.redis.hset(shard.key("run:r"), mapping={"state": "parked", "open step.0": "task a"})
    _, _, picked = shard.run("memory_turns", "ann.1", 1, 1, "+r", streams=["tasks:x"])
    assert picked == [shard.key("tasks:x"), entry]
    shard.redis.delete(shard.key("run:r"))
    shard.redis.hset(shard.key("task:a"), mapping={"state": "running", "agent": "ann.1", "attempt": 1})
    assert shard.claim("bob.2", 1) == []
    shard.crash("ann.1")
    assert shard.sweep("bob.2")[0] == [("tasks:x", "ann.1")]
