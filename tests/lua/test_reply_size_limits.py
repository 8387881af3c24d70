"""Size limits on script replies, for entries, journals and signals."""

from __future__ import annotations

from tests.lua.run_shard import Runs
from tests.lua.shard import Shard

MB = 1024 * 1024
BUDGET = 8 * MB


def test_claim_stops_at_the_reply_size_limit_and_leaves_the_remaining_tasks_for_later_claims(shard: Shard) -> None:
    for _ in range(8):
        shard.raw(payload="x" * 3 * MB)
    seen: list[str] = []
    given: list[tuple[str, str]] = []
    for _ in range(8):
        items = shard.claim(count=64, given=given)
        assert sum(len(one.fields["payload"]) for one in items) < BUDGET + 3 * MB
        seen += [one.id for one in items]
        given = [
            (shard.streams_of("ann.1")[s - 2], entry)
            for s, entry in zip(shard.over[::2], shard.over[1::2], strict=True)
        ]
        if len(seen) == 8:
            break
    assert len(set(seen)) == 8
    assert given == []


def test_oversized_entry_is_dead_lettered_and_not_delivered(shard: Shard) -> None:
    shard.raw(payload="x" * (BUDGET + 1))
    shard.raw("inbox:ann.1", payload="1", note="x" * (BUDGET + 1))
    shard.raw("mail:ann.1", payload="1", type="hello", note="x" * (BUDGET + 1))
    shard.raw(payload="2", id="good")
    shard.open()
    assert [one.id for one in shard.claim()] == ["good"]
    assert [one["reason"] for one in shard.letters()] == ["entry_too_large"]
    assert [one["reason"] for one in shard.letters("inbox")] == ["message_too_large", "entry_too_large"]
    assert len(shard.events("stream.entry_too_large")) == 3
    assert len(shard.pending()) == len(shard.entries()) == 1
    assert not shard.entries("mail:ann.1")


def test_takeover_from_a_crashed_agent_spans_several_claims_if_the_tasks_exceed_the_reply_limit(shard: Shard) -> None:
    for _ in range(5):
        shard.raw(payload="x" * 3 * MB)
    shard.open("dead.9")
    shard.read("dead.9", count=5)
    shard.crash("dead.9")
    first = shard.claim(count=64, orphans=[("tasks:x", "dead.9")])
    second = shard.claim(count=64, orphans=[("tasks:x", "dead.9")])
    assert (len(first), len(second)) == (3, 2)


def test_claim_omits_a_long_journal_from_its_reply(shard: Shard) -> None:
    runs = Runs(shard)
    for id in ("short", "long", "many"):
        assert runs.start(id) == "ok"
    for _ in range(3):
        assert runs.signal("go", "long", payload='"' + "x" * 100_000 + '"') == "ok"
    for n in range(500):
        assert runs.signal("go", "many", unique=f"s{n}") == "ok"
    items, _, _, _, _ = shard.run(
        "task_claim", "ann.1", 10, 1000, 3, 0, 0, "run c-1 w", shard.raw_word("runs:w"), 1, streams=["runs:w"]
    )
    assert [(item[2], item[6] if isinstance(item[6], int) else len(item[6])) for item in items] == [
        ("run short", 1),
        ("run long", 4),
        ("run many", 501),
    ]
    assert isinstance(items[1][6], int)


def test_signals_to_a_run_are_limited_in_total_bytes(shard: Shard) -> None:
    runs = Runs(shard)
    runs.start()
    payload = '"' + "x" * (MB - 2) + '"'
    words = [runs.signal(payload=payload, unique=str(n)) for n in range(20)]
    assert words[:16] == ["ok"] * 16
    assert set(words[16:]) == {f"full {17 * MB} bytes of signals"}
    assert runs.signal(payload=payload, unique="3") == "duplicate"
    assert len(shard.events("run.signals_full")) == 1
    assert runs.signal() == f"full {16 * MB + 1} bytes of signals"
    assert runs.cancel() == "ok"
