"""Run updates: each update gets exactly one answer, however its run ends."""

from __future__ import annotations

import json

import pytest

from tests.lua.run_shard import Runs
from tests.lua.shard import Shard


@pytest.fixture
def runs(shard: Shard) -> Runs:
    return Runs(shard)


def deliver(runs: Runs, id: str = "u") -> str:
    body = json.dumps({"id": id, "given": {}}, separators=(",", ":"))
    return str(runs.shard.run("run_deliver", "r", "signal", "update add", body, "", 100_000, id))


def record(runs: Runs, id: str = "u") -> dict[str, str]:
    found = runs.shard.redis.hgetall(runs.shard.key(f"update:r/{id}"))
    return {name: text for name, text in found.items() if name != "life"}


def test_an_update_is_delivered_and_answered_once(runs: Runs) -> None:
    one = runs.running()
    assert (deliver(runs), deliver(runs)) == ("ok", "duplicate")
    assert record(runs) == {"state": "open"}
    for number, answer in enumerate([("succeeded", "3"), ("failed", "too late")]):
        assert runs.do(one, effects=[("answer", "answer", "u", *answer)], number=str(number)) == "ok"
        assert record(runs) == {"state": "succeeded", "result": "3"}
    assert not [name for name in runs.head() if name.startswith("update ")]
    assert deliver(runs) == "duplicate"


@pytest.mark.parametrize("end", ["succeeded", "terminated", "again"])
def test_update_fails_if_its_run_ends_without_answering(runs: Runs, end: str) -> None:
    one = runs.running()
    assert deliver(runs) == "ok"
    if end == "terminated":
        assert runs.act("terminate") == "ok"
    elif end == "succeeded":
        assert runs.do(one, "succeeded", "1") == "ok"
    else:
        assert deliver(runs, "unread") == "ok"
        start = {"what": "start", "workflow": "w", "version": 1, "input": {}}
        unread = {"what": "signal", "name": "update add", "payload": {"id": "unread", "given": {}}}
        assert runs.do(one, "again", records=[start, unread]) == "ok"
        assert record(runs, "unread") == {"state": "open"}
    assert record(runs)["state"] == "failed"
    assert ("continued as new" if end == "again" else "has ended without an answer") in record(runs)["error"]
