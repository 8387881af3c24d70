"""The arguments of local steps that ``record_arguments=True`` journals for the console."""

import asyncio
import json
import random
import threading
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pydantic
import pytest

from streammesh import Agent
from streammesh.errors import ConfigError
from streammesh.runs.engine import shown_arguments
from streammesh.runs.engine.outbox import Outbox
from streammesh.serialization import codec
from streammesh.testing import assert_replays, run_until_idle
from tests.runs.test_step_state import new_value


@dataclass
class Card:
    holder: str
    number: str = field(repr=False)


class Login(pydantic.BaseModel):
    pin: pydantic.SecretStr


class Client:
    def __repr__(self):
        pytest.fail("the argument's code was called")


def charge(order, api_key=None, **options):
    if isinstance(order, list):
        order.clear()


def hosting(workflow, **options):
    agent = Agent("host")
    agent.workflow("flow", **options)(workflow)
    return agent


async def arguments_in(handle):
    return [record["shown"]["$arguments"] for record in await handle.history() if "shown" in record]


@pytest.mark.parametrize("recorded", [False, True])
async def test_arguments_are_stored_only_on_request_and_the_option_can_change_for_open_runs(mesh, recorded):
    async def flow(run):
        customer = "Ada L."
        await run.step(charge, [customer], "hunter2", retries=1)
        await run.step(partial(charge, Card(customer, "hunter2")), login=Login(pin="hunter2"), client=Client())
        await run.step(lambda: charge(customer))
        await run.step(Path("a.txt").with_suffix, ".md")
        await run.step(max, 1, 2)

    handle = await mesh.start("flow")
    await run_until_idle(mesh, hosting(flow, **{"record_arguments": True} if recorded else {}))
    await handle.result(10)
    history = await handle.history()
    assert ("Ada L." in str(history), "hunter2" in str(history)) == (recorded, False)
    options = {"login": {"pin": "(this SecretStr is not recorded)"}, "client": "(this Client is not recorded)"}
    assert await arguments_in(handle) == recorded * [
        {"order": ["Ada L."], "api_key": "(hidden)"},
        {"order": {"holder": "Ada L.", "number": "(hidden)"}, "options": options},
        {"customer": "Ada L."},
        {"self": "a.txt", "suffix": ".md"},
        {"args": [1, 2]},
    ]
    await asyncio.to_thread(assert_replays, hosting(flow, record_arguments=not recorded), history, id=handle.id)
    with pytest.raises(ConfigError, match="record_arguments"):
        hosting(flow, record_arguments="no")


def test_generated_arguments_become_json_of_a_bounded_size():
    cycle = []
    cycle += [cycle, {"\0" * 999: cycle}]
    awkward = [cycle, "\0🙂\ud800" * 99_999, 10**5000, [0] * 99_999, threading.Lock(), {Client(): 1, Client(): 2}]
    for seed in range(150):
        rng = random.Random(seed)
        value, limit = [new_value(rng, awkward, 5) for _ in range(3)], rng.choice([512, 8192])
        shown = shown_arguments.ArgumentRecorder([]).fields((charge, (value,), {}, frozenset()), limit)["shown"]
        assert len(codec.encode(shown["$arguments"])) <= shown["bytes"] < limit + 1024, seed


async def test_budget_of_a_journal_holds_across_replays_and_a_huge_argument_leaves_room_for_others(mesh, monkeypatch):
    monkeypatch.setattr(shown_arguments, "MAX_JOURNAL_BYTES", 200_000)

    async def flow(run):
        for number in range(5):
            await run.step(charge, "x" * 2_000_000, result=number, at_most_once=not number)

    handle = await mesh.start("flow")
    await run_until_idle(mesh, hosting(flow, record_arguments=True), replay_every_step=True)
    shown = await arguments_in(handle)
    assert [arguments["options"]["result"] for arguments in shown] == [0, 0, 1, 2, 3, 4]
    assert all(arguments["order"].endswith("more characters are not recorded)") for arguments in shown)
    assert 200_000 < len(codec.encode(shown)) < 215_000
    stubs = map(json.loads, await mesh.store.command("LRANGE", mesh.keys.journal(handle.id), 0, -1))
    assert [stub["path"] for stub in stubs if "large" in stub] == ["charge.0", "charge.1"]


def test_result_of_the_largest_size_still_fits_its_record():
    outbox = Outbox()
    outbox.records.append({"what": "step", "result": "x" * (codec.MAX_VALUE_BYTES - 2), "shown": "x" * 128 * 1024})
    [record], _, _ = outbox.take_commit(1)
    assert "not recorded" in record["shown"]
