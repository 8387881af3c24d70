"""The `dead` commands: filters, dry runs, confirmation, replay and removal."""

from __future__ import annotations

import pytest
import redis
from redis import Redis

from streammesh.sync import Mesh
from tests.cli.conftest import Cli
from tests.support.eventually import eventually_sync


@pytest.fixture
def letters(shop: Cli) -> list[str]:
    """Create exactly three dead letters: two of `broken` and one of `greet`."""
    shop("dead", "rm", "--all", "--yes")
    shop("call", "broken", "text=one", "--id", "d1")
    shop("call", "broken", "text=two", "--id", "d2")
    shop("call", "greet", "wrong=1", "--id", "d3")
    # Each test reuses the IDs, and an existing ID would refer to the old task.
    for id in ("d1", "d2", "d3"):
        if shop("dead", "show", id).code == 4:
            shop.ok("task", "retry", id)
            eventually_sync(lambda id=id: shop("dead", "show", id).code == 0)  # type: ignore[misc]
    return ["d1", "d2", "d3"]


def test_ls_filters_dead_letters(shop: Cli, letters: list[str]) -> None:
    assert sorted(shop.ok("dead", "ls", "-q").lines) == letters
    assert sorted(shop.ok("dead", "ls", "-q", "-c", "broken").lines) == ["d1", "d2"]
    assert shop.ok("dead", "ls", "-q", "--error", "this: tw[o]").lines == ["d2"]
    assert shop.ok("dead", "ls", "-q", "--error", "^invalid_payload").lines == ["d3"]
    assert sorted(shop.ok("dead", "ls", "-q", "--since", "1h").lines) == letters
    assert shop.ok("dead", "ls", "-q", "--since", "2100-01-01").lines == []
    item = next(item for item in shop.ok("dead", "ls", "--json").objects if item["id"] == "d1")
    assert (item["reason"], item["error"]) == ("failed", "ValueError: cannot do this: one")
    assert (item["payload"], item["attempts"] >= 1) == ({"text": "one"}, True)
    text = shop.ok("dead", "ls").out
    assert text.split("\n")[0].split() == ["ID", "CAPABILITY", "REASON", "ATTEMPTS", "AT", "CAUSE", "ERROR"]
    limited = shop("dead", "ls", "--limit", "1")
    assert len(limited.lines) == 2
    assert "2 older entries are not shown" in limited.err


def test_show_prints_the_payload_and_traceback(shop: Cli, letters: list[str]) -> None:
    text = shop.ok("dead", "show", "d1").out
    assert 'payload     {"text":"one"}' in text
    assert "raise ValueError" in text
    assert "Traceback" in shop.ok("dead", "show", "d1", "--json").json["detail"]


def test_unknown_dead_letter_exits_4(shop: Cli, letters: list[str]) -> None:
    for verb in ("show", "replay", "rm"):
        outcome = shop("dead", verb, "nowhere")
        assert (outcome.code, outcome.out) == (4, "")
        assert "there is no dead letter for nowhere" in outcome.err


@pytest.mark.parametrize("verb", ["replay", "rm"])
def test_bulk_operations_require_a_selection_and_confirmation(shop: Cli, letters: list[str], verb: str) -> None:
    nothing = shop("dead", verb)
    assert nothing.code == 2
    assert "select the dead letters" in nothing.err
    unasked = shop("dead", verb, "--all")
    assert unasked.code == 2
    assert "3 dead letters match; pass --yes" in unasked.err
    assert shop("dead", verb, "--error", "(").code == 2
    dry = shop.ok("dead", verb, "--all", "--dry-run", "-q")
    assert sorted(dry.lines) == letters
    assert sorted(shop.ok("dead", "ls", "-q").lines) == letters


def test_replay_reruns_dead_letters_under_the_same_id(shop: Cli, letters: list[str]) -> None:
    before = shop.ok("task", "show", "d1", "--json").json["attempt"]
    outcome = shop.ok("dead", "replay", "--capability", "broken", "--yes")
    assert sorted(outcome.lines) == ["d1", "d2"]
    assert "2 replayed" in outcome.err
    eventually_sync(lambda: sorted(shop.ok("dead", "ls", "-q").lines) == letters)
    assert shop.ok("task", "show", "d1", "--json").json["attempt"] == before + 1
    assert shop.ok("dead", "replay", "d1", "--json").json == {"id": "d1", "verdict": "ok"}


@pytest.mark.parametrize("selection", [("d1",), ("--all", "--yes")])
@pytest.mark.parametrize(("options", "state"), [((), "dead"), (("--free-records",), "")])
def test_rm_deletes_the_task_records_only_if_asked(
    shop: Cli, letters: list[str], selection: tuple[str, ...], options: tuple[str, ...], state: str
) -> None:
    shop.ok("dead", "rm", *selection, *options)
    assert shop.state("d1") == state


def test_rm_removes_dead_letters(shop: Cli, letters: list[str]) -> None:
    assert shop.ok("dead", "rm", "d3").out == "d3\n"
    assert sorted(shop.ok("dead", "rm", "--all", "-y", "--json").out.splitlines()) == [
        '{"id": "d1", "verdict": "removed"}',
        '{"id": "d2", "verdict": "removed"}',
    ]
    assert shop.ok("dead", "ls").out == ""
    assert "no dead letters" in shop("dead", "ls").err
    assert "no dead letters match" in shop("dead", "replay", "--all", "--yes").err


def test_dead_letter_of_a_message_cannot_be_replayed(cli: Cli) -> None:
    """A message is addressed to one agent, so it cannot be replayed like a task."""
    with Redis.from_url(cli.url) as redis:
        redis.zadd(f"{{{cli.namespace}}}:letters", {"inbox": 1})
        redis.xadd(f"{{{cli.namespace}}}:dead:inbox", {"id": "m1", "payload": "1", "reason": "message_failed"})
    refused = cli("dead", "replay", "m1")
    assert (refused.code, refused.out) == (6, "")
    assert "m1 (is a message, which only its sender can resend)" in refused.err
    assert cli.ok("dead", "rm", "m1").lines == ["m1"]


@pytest.mark.parametrize("words", ["dead replay k:2", "dead replay --all --yes"])
def test_replay_keeps_a_dead_letter_whose_id_was_reused(shop: Cli, words: str) -> None:
    shop("dead", "rm", "--all", "--yes", "--free-records")
    with Mesh.connect(shop.url, namespace=shop.namespace) as mesh, redis.Redis.from_url(shop.url) as raw:
        mesh.enqueue("broken", text="one", id="k:2")
        eventually_sync(lambda: shop.state("k:2") == "dead")
        raw.delete(*raw.keys(f"*{shop.namespace}*:task:k:2"))
        later = mesh.enqueue("broken", text="two", id="k:2", delay=3600)
        refused = shop(*words.split())
        later.cancel()
        raw.delete(*raw.keys(f"*{shop.namespace}*:task:k:2"))
    assert (refused.code, "its ID now belongs to another task" in refused.err) == (6, True)
    assert shop.ok("dead", "rm", "k:2").lines == ["k:2"]


@pytest.mark.parametrize("words", ["dead replay k:1", "dead replay --all --yes", "task retry k:1"])
def test_replay_names_the_task_that_holds_the_unique_key(shop: Cli, words: str) -> None:
    shop("dead", "rm", "--all", "--yes", "--free-records")
    with Mesh.connect(shop.url, namespace=shop.namespace) as mesh:
        mesh.enqueue("broken", text="one", unique="k", id="k:1")
        eventually_sync(lambda: shop.state("k:1") == "dead")
        holder = mesh.enqueue("broken", text="two", unique="k", delay=3600)
        refused = shop(*words.split())
        holder.cancel()
    assert refused.code == 6
    assert f"has the same unique key as task {holder.id}" in refused.err
    assert shop.ok("dead", "rm", "k:1", "--free-records").lines == ["k:1"]
