"""task_emit: chunks from running attempts, and the restart marker between attempts."""

from __future__ import annotations

from tests.lua.shard import Shard


def chunks(shard: Shard, id: str = "a") -> list[dict[str, str]]:
    return list(shard.entries(f"chunks:{id}").values())


def test_only_the_agent_running_a_task_can_emit_chunks_and_readers_get_one_notification(shard: Shard) -> None:
    shard.running("a")
    shard.running("b")
    shard.wait("reader", "a", "b")
    items = ("a", 1, 0, '["x"]', "b", 1, 0, '["y"]', "a", 2, 0, '["late"]', "c", 1, 0, '["of nobody"]')
    assert shard.run("task_emit", "ann.1", 4, *items) == ["ok", "ok", "stale", "stale"]
    assert shard.run("task_emit", "bob.2", 1, "a", 1, 0, '["z"]') == ["stale"]
    assert chunks(shard) == [{"attempt": "1", "from": "0", "chunks": '["x"]'}]
    (told,) = shard.replies("reader")
    assert told["state"] == "nudge chunks"
    assert sorted(told["value"].split(",")) == ["a", "b"]
    assert shard.ttl("chunks:a") > 30 * 86_400_000


def test_cancelled_step_cannot_emit_chunks_to_the_output_stream_of_its_run(shard: Shard) -> None:
    shard.running("a")
    shard.redis.hset(shard.key("task:a"), mapping={"run": "r", "step": "write.0", "emit_to": "run"})
    assert shard.run("task_emit", "ann.1", 1, "a", 1, 0, '["of no run"]') == ["ok"]
    shard.redis.hset(shard.key("run:r"), "state", "parked")
    assert shard.run("task_emit", "ann.1", 1, "a", 1, 0, '["x"]') == ["ok"]
    shard.cancel("a")
    assert shard.run("task_emit", "ann.1", 1, "a", 1, 1, '["y"]') == ["stale"]
    assert [one["chunks"] for one in chunks(shard, "run r")] == ['["x"]']
    shard.redis.delete(shard.key("run:r"))


def test_task_taken_over_from_a_dead_agent_gets_a_restart_marker_in_its_output_stream(shard: Shard) -> None:
    shard.running("a")
    shard.wait("reader", "a")
    shard.run("task_emit", "ann.1", 1, "a", 1, 0, '["x"]')
    shard.crash("ann.1")
    shard.take("bob.2", orphans=[("tasks:x", "ann.1")])
    assert shard.run("task_emit", "ann.1", 1, "a", 1, 1, '["of a zombie"]') == ["stale"]
    assert chunks(shard)[1:] == [{"attempt": "2", "mark": "restart"}]
    assert len(shard.replies("reader")) == 2


def test_task_taken_over_before_it_emitted_output_gets_no_restart_marker(shard: Shard) -> None:
    shard.running("a")
    shard.crash("ann.1")
    shard.take("bob.2", orphans=[("tasks:x", "ann.1")])
    assert chunks(shard) == []


def test_reused_task_id_does_not_inherit_old_chunks(shard: Shard) -> None:
    # Its record was kept for a shorter time.
    shard.redis.xadd(shard.key("chunks:a"), {"attempt": "1", "from": "0", "chunks": '["old"]'}, id="1-1")
    shard.running("a")
    for _ in range(2):
        assert shard.run("task_emit", "ann.1", 1, "a", 1, 0, '["new"]') == ["ok"]
    # The repeated one is left out by readers, by its number.
    assert [one["chunks"] for one in chunks(shard)] == ['["new"]', '["new"]']
