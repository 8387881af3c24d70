"""message_send and inbox_drain: what happens to the messages and tasks of a dead agent."""

from __future__ import annotations

import pytest

from streammesh.routing.router import UNREAD
from tests.lua.shard import LEASE, New, Shard, complete, fail


def test_message_to_a_missing_agent_is_not_stored(shard: Shard) -> None:
    assert shard.send("ann.1", id="m", type="tell", payload="1") == "missing"
    assert shard.dump() == {}


def test_send_adds_an_entry_and_registers_the_inbox(shard: Shard) -> None:
    ann = shard.join("ann")
    assert shard.send(ann, id="m", type="tell", payload="1", deadline="+5000") == "ok"
    ((_, fields),) = shard.entries(f"mail:{ann}").items()
    assert 4000 < int(fields.pop("deadline")) - shard.now() <= 5000
    assert fields.pop("at")
    assert fields == {"id": "m", "type": "tell", "payload": "1"}
    assert shard.redis.zrange(shard.key("inboxes"), 0, -1) == [ann]


def test_inbox_cleanup_leaves_the_inbox_of_a_live_agent_unchanged(shard: Shard) -> None:
    ann = shard.join("ann", "x")
    shard.new("a", to=ann)
    before = shard.dump()
    assert shard.drain(ann) == ("alive", 0, 0)
    assert shard.dump() == before


def test_queued_task_in_the_inbox_of_a_dead_agent_moves_to_the_shared_queue(shard: Shard) -> None:
    shard.new("a", to="ann.1", priority="high", extra={"header.tenant": "acme"})
    assert shard.drain("ann.1") == ("ok", 1, 0)
    assert "to" not in shard.record("a")
    ((entry, fields),) = shard.entries("tasks:x:high").items()
    assert (shard.record("a")["entry"], fields["tenant"]) == (entry, "acme")
    assert shard.redis.exists(shard.key("inbox:ann.1"), shard.key("inboxes")) == 0
    one = shard.take("bob.2", streams=["inbox:bob.2", "tasks:x:high"])
    assert (one.attempt, one.deaths) == (1, 0)


def test_inbox_cleanup_requeues_a_running_task_and_rejects_the_outcome_from_its_dead_agent(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    one = shard.take("ann.1")
    assert shard.drain("ann.1") == ("ok", 1, 0)
    assert shard.settle("ann.1", complete(one)) == ["stale"]
    two = shard.take("bob.2")
    assert (two.attempt, two.deaths) == (2, 1)


def test_task_in_the_inbox_of_a_dead_agent_waits_in_its_queue_even_if_no_other_agent_can_run_it(shard: Shard) -> None:
    shard.new("a", to="ann.1", extra={"waiters": "cli"})
    assert shard.drain("ann.1") == ("ok", 1, 0)
    assert (shard.state("a"), shard.letters(), shard.replies("cli")) == ("queued", [], [])


def test_inbox_cleanup_fails_pending_requests_and_dead_letters_other_messages(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m1", type="ask", payload="1", reply_to="cli")
    shard.send(ann, id="m2", type="tell", payload="2")
    shard.crash(ann)
    assert shard.drain(ann) == ("ok", 0, 1)
    assert [(reply["id"], reply["state"]) for reply in shard.replies("cli")] == [("m1", "died")]
    (letter,) = shard.letters("inbox")
    assert (letter["id"], letter["payload"], letter["reason"]) == ("m2", "2", "message_undelivered")


@pytest.mark.parametrize("crashed", [False, True])
def test_request_is_safe_to_resend_only_if_its_agent_shut_down_without_reading_it(shard: Shard, crashed: bool) -> None:
    ann = shard.join("ann")
    shard.open(ann)
    shard.send(ann, id="m", type="ask", payload="1", reply_to="cli")
    if crashed:
        # The agent may have run the request, if a failover lost the record of its read.
        shard.crash(ann)
        assert shard.bury_agents() == ([ann], [])
    else:
        shard.leave(ann)
    shard.drain(ann)
    (reply,) = shard.replies("cli")
    assert (reply["state"], reply["value"].endswith(UNREAD)) == ("died", not crashed)


def test_second_cleanup_of_the_inbox_of_a_dead_agent_changes_nothing(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    shard.drain("ann.1")
    before = shard.dump()
    assert shard.drain("ann.1") == ("ok", 0, 0)
    assert shard.dump() == before


def test_long_inbox_of_a_dead_agent_is_cleaned_up_in_batches(shard: Shard) -> None:
    shard.enqueue(*(New(f"t{n}", to="ann.1") for n in range(1000)))
    assert shard.drain("ann.1", limit=600) == ("more", 600, 0)
    assert shard.drain("ann.1", limit=600) == ("ok", 400, 0)
    assert len(shard.entries()) == 1000


def test_cancelled_task_is_removed_from_the_inbox(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    shard.open("ann.1")
    shard.read("ann.1", "inbox:ann.1")
    assert shard.cancel("a") == ["ok"]
    assert shard.drain("ann.1") == ("ok", 0, 0)


@pytest.mark.parametrize("claimed", [False, True])
def test_task_added_with_xadd_keeps_its_id_when_moved_out_of_the_inbox_of_a_dead_agent(
    shard: Shard, claimed: bool
) -> None:
    entry = shard.raw("inbox:ann.1", payload='{"n":1}', capability="x", tenant="acme")
    shard.open("ann.1")
    id = f"{shard.raw_word('inbox:ann.1')}~{entry}"
    if claimed:
        assert shard.take("ann.1").id == id
    assert shard.drain("ann.1") == ("ok", 1, 0)
    two = shard.take("bob.2")
    assert (two.id, two.fields["payload"], two.fields["tenant"]) == (id, '{"n":1}', "acme")


def test_inbox_cleanup_dead_letters_an_unrecognized_stream_entry(shard: Shard) -> None:
    shard.raw("inbox:ann.1", payload="{}")
    assert shard.drain("ann.1") == ("ok", 0, 1)
    assert len(shard.letters("inbox")) == 1


def test_task_record_of_the_wrong_redis_type_does_not_stop_inbox_cleanup(shard: Shard) -> None:
    shard.redis.set(shard.key("task:a"), "mine")
    shard.raw("inbox:ann.1", id="a", payload="{}", capability="x")
    shard.new("b", to="ann.1")
    assert shard.drain("ann.1") == ("ok", 1, 1)
    assert [letter["reason"] for letter in shard.letters()] == ["record_unusable"]
    shard.redis.delete(shard.key("task:a"))


def test_inbox_cleanup_unregisters_an_inbox_key_of_the_wrong_redis_type(shard: Shard) -> None:
    shard.redis.set(shard.key("inbox:ann.1"), "mine")
    shard.redis.zadd(shard.key("inboxes"), {"ann.1": 1})
    assert shard.drain("ann.1") == ("ok", 0, 0)
    assert set(shard.dump()) == {"inbox:ann.1"}
    shard.redis.delete(shard.key("inbox:ann.1"))


def test_retry_directed_at_a_dead_agent_moves_to_the_shared_queue(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    shard.settle("ann.1", fail(shard.take("ann.1")))
    assert shard.drain("ann.1") == ("ok", 0, 0)
    assert shard.fire(ahead=LEASE) == (1, "")
    assert shard.sweep("bob.2")[1] == [], "its agent may just be starting"
    shard.redis.zadd(shard.key("inboxes"), {"ann.1": 1})
    assert shard.sweep("bob.2")[1] == ["ann.1"]
    assert shard.drain("ann.1") == ("ok", 1, 0)
    assert shard.take("bob.2").failures == 1


def test_rejoining_agent_has_its_inbox_registered_again(shard: Shard) -> None:
    ann = shard.join("ann", "x")
    shard.open(ann)
    shard.crash(ann)
    shard.drain(ann)
    assert shard.beat(ann, "x") == "back"
    shard.claim(ann)
    shard.new("a", to=ann)
    shard.crash(ann)
    shard.redis.zadd(shard.key("inboxes"), {ann: 1}, xx=True)
    assert shard.sweep()[1] == [ann]


def test_message_resent_after_a_lost_reply_is_delivered_once(shard: Shard) -> None:
    agent = shard.join("ann")
    shard.open(agent)
    for _ in range(2):
        assert shard.send(agent, id="m-1", type="note", payload="1") == "ok"
    assert len(shard.read(agent, f"mail:{agent}", count=10)) == 1
    assert 0 < shard.ttl("sent:m-1") <= 60_000


def test_task_addressed_to_an_agent_is_dead_lettered_after_a_third_agent_crash(shard: Shard) -> None:
    shard.new("a", to="ann.1", extra={"waiters": "cli"})
    one = shard.take("ann.1")
    shard.redis.hset(shard.key("task:a"), "deaths", "2")
    assert shard.drain("ann.1") == ("ok", 0, 1)
    assert (shard.state("a"), shard.record("a")["reason"], shard.record("a")["deaths"]) == ("dead", "poison", "3")
    assert [letter["id"] for letter in shard.letters()] == ["a"]
    assert [reply["state"] for reply in shard.replies("cli")] == ["dead"]
    assert shard.settle("ann.1", complete(one)) == ["stale"]


def test_long_running_task_is_requeued_instead_of_dead_lettered_after_a_third_agent_crash(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    shard.take("ann.1")
    shard.redis.hset(shard.key("task:a"), mapping={"deaths": "2", "started_at": "2024-01-01T00:00:00.000Z"})
    assert shard.drain("ann.1") == ("ok", 1, 0)
    assert (shard.state("a"), shard.record("a")["deaths"]) == ("queued", "3")


def test_task_can_move_to_another_agent_unless_the_client_addressed_it_to_an_agent_id(shard: Shard) -> None:
    shard.new("strict", to="ann.1")
    shard.new("loose", to="ann.1", extra={"chosen": "1", "header.tenant": "acme"})
    bob = shard.join("bob", "x")
    shard.open(bob)
    (waits,) = shard.waiting("ann.1")
    entry, id, *rest = waits
    assert (id, rest) == ("loose", ["x", ""])
    assert shard.waiting("ann.1", patience=60_000) == [], "it has not waited for long"
    assert shard.hand_on("ann.1", entry, id, "nobody.9") == 0, "to nobody who has no inbox"
    strict = shard.record("strict")["entry"]
    assert shard.hand_on("ann.1", entry, id, bob, strict, "strict", bob) == 1
    assert shard.hand_on("ann.1", entry, id, bob) == 0, "twice is once"
    record = shard.record("loose")
    assert (record["to"], record["refused"], record["chosen"]) == (bob, "ann.1", "1")
    assert shard.record("strict")["to"] == "ann.1"
    one = shard.take(bob)
    assert (one.id, one.attempt, one.failures, one.fields["tenant"], one.fields["refused"]) == (
        "loose",
        1,
        0,
        "acme",
        "ann.1",
    )
    assert "chosen" not in one.fields
    assert list(shard.entries("inbox:ann.1")) == [strict]


def test_started_task_is_not_reassigned(shard: Shard) -> None:
    shard.new("a", to="ann.1", extra={"chosen": "1"})
    (waits,) = shard.waiting("ann.1")
    shard.take("ann.1")
    assert shard.waiting("ann.1") == []
    assert shard.hand_on("ann.1", *waits[:2], "") == 0
    assert shard.state("a") == "running"


def test_second_reassignment_moves_the_task_to_the_shared_queue(shard: Shard) -> None:
    shard.new("a", to="ann.1", priority="high", extra={"chosen": "1", "refused": "bob.2"})
    (waits,) = shard.waiting("ann.1")
    assert waits[3] == "bob.2"
    assert shard.hand_on("ann.1", *waits[:2], "") == 1
    assert {"to", "chosen"} & shard.record("a").keys() == set()
    assert shard.record("a")["refused"] == "bob.2 ann.1"
    assert len(shard.entries("tasks:x:high")) == 1


def test_full_mailbox_rejects_new_messages(shard: Shard) -> None:
    ann = shard.join("ann")

    def send(id: str) -> str:
        return str(shard.run("message_send", f"agent {ann}", 2, "", "", "id", id, "type", "note", "payload", "1"))

    assert [send("a"), send("b")] == ["ok", "ok"]
    word, length, waited = send("c").split()
    assert (word, length) == ("full", "2")
    assert 0 <= int(waited) < 5000
    assert send("a") == "ok", "what was sent before is not sent again"
    assert len(shard.entries(f"mail:{ann}")) == 2
