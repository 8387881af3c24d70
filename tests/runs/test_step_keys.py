"""Equal work has one idempotency key and different work has different keys, across parks, crashes and retries."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from uuid import uuid4

import pytest

from streammesh import Run, idempotency_key
from streammesh.agent.runs import run_executor
from streammesh.errors import RunConflict
from streammesh.integrations.llm.retries import with_retries
from tests.runs.retry_bank import Bank, Payee, each
from tests.runs.retry_programs import case_of
from tests.runs.test_retry_rule import ended
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded


@dataclass
class Basket:
    """A field with a factory is not in the main part of a digest."""

    id: str = field(default_factory=lambda: uuid4().hex)


class KeyedBank(Bank):
    """``debit`` takes effect before it fails or hangs."""

    def __init__(self, *broken):
        super().__init__(*broken)
        self.keys = defaultdict(list)

        @self.agent.capability("debit", retries=0)
        async def debit(name: str):
            await self.debit(name)

    async def debit(self, what, *_):
        name = what.id if isinstance(what, Basket) else what
        self.keys[name].append(idempotency_key())
        if f"{name} hangs" in self.broken:
            await asyncio.Event().wait()
        await self.verify(Payee(name))

    def counts(self):
        """Return the attempts and the distinct keys of each name. No two names may share a key."""
        assert len(set().union(*self.keys.values())) == sum(len(set(keys)) for keys in self.keys.values())
        return {name: (len(keys), len(set(keys))) for name, keys in self.keys.items()}


@pytest.mark.parametrize("remote", [False, True])
async def test_a_call_that_a_fix_inserts_does_not_take_the_key_of_the_failed_call(mesh, serve, remote):
    bank, names = KeyedBank("a"), ["a"]

    async def flow(run: Run):
        for name in names:
            await (run.call("debit", name=name) if remote else run.step(bank.debit, name))

    run = await bank.fail(mesh, serve, flow)
    names[:] = "fee", "a", "a"
    assert (await bank.retry(run)).state == "succeeded"
    assert bank.counts() == {"fee": (1, 1), "a": (3, 2)}


@pytest.mark.parametrize("basket", [False, True])
async def test_the_key_of_an_interrupted_step_does_not_go_to_the_step_that_takes_its_path(mesh, serve, basket):
    bank = KeyedBank("a", "b hangs")

    async def flow(run: Run):
        async def pay(name):
            await run.call("verify", name=name)
            payment = asyncio.ensure_future(run.step(bank.debit, Basket(name) if basket else name))
            payments.append(payment)

        payments = []
        try:
            await each("ab", pay)
        finally:
            await run.call("started")
        await asyncio.gather(*payments)

    @bank.agent.capability("started")
    async def started():
        await eventually(lambda: "b" in bank.keys)

    run = await bank.fail(mesh, serve, flow)
    head = await bank.retry(run)
    if basket:
        assert "cannot tell whether this step repeats" in head.fields["error"]
        assert "cannot tell whether this step repeats" in (await bank.retry(run)).fields["error"]
        assert (bank.keys["a"], len(set(bank.keys["b"]))) == ([], 1)
    else:
        assert bank.counts() == {"a": (1, 1), "b": (2, 1)}


async def test_a_failed_step_with_an_incomparable_argument_keeps_its_key_at_the_same_place(mesh, serve):
    bank = KeyedBank("a")

    async def flow(run: Run):
        for _ in range(2):
            await run.library_step("debit", partial(bank.debit, "a"))

    await bank.retry(await bank.fail(mesh, serve, flow))
    first, again, second = bank.keys["a"]
    assert first == again != second


@pytest.mark.parametrize("retry_key", ["", "call-1"])
async def test_all_attempts_of_an_llm_tool_call_share_a_key(mesh, serve, monkeypatch, retry_key):
    monkeypatch.setattr(run_executor, "LINGER_S", 0.0)
    bank = KeyedBank("a")

    async def flow(run: Run):
        def attempt(number):
            data = {"again": number < 2, "retry_after": 0.001}
            return run.library_step("tool", partial(bank.debit, "a"), retry_key=retry_key, error_data=lambda _: data)

        for _ in range(2):
            await with_retries(run, attempt, [])

    await bank.retry(await bank.fail(mesh, serve, flow))
    assert bank.counts() == {"a": (5, 2)}
    assert len(set(bank.keys["a"][:4])) == 1


@pytest.mark.parametrize("how", ["auction", "unique", "debounce", "limited"])
async def test_a_task_that_a_run_starts_indirectly_keeps_its_key_in_a_retry(mesh, serve, how):
    bank = KeyedBank("a")
    bank.agent.limit("slots", concurrency=1)

    @bank.agent.capability("limited", retries=0, limits=["slots"])
    async def limited():
        await bank.debit("a")

    async def flow(run: Run):
        match how:
            case "auction":
                await run.auction("debit", name="a")
            case "limited":
                await run.call("limited")
            case _:
                await run.call("debit", name="a", key="r", **{how: "r" if how == "unique" else 0.01})

    assert (await bank.retry(await bank.fail(mesh, serve, flow))).state == "succeeded"
    assert bank.counts() == {"a": (2, 1)}


async def test_a_reused_run_id_a_new_generation_and_a_fork_are_new_work(mesh, serve):
    bank = KeyedBank()

    @bank.agent.workflow("flow")
    async def flow(run: Run, last: bool = False):
        await run.step(bank.debit, "local")
        await run.call("debit", name="remote")
        if not last:
            run.continue_as_new(last=True)

    await serve(bank.agent)
    for _ in range(2):
        run = await mesh.start("flow", id="r", on_conflict="replace")
        await run.result()
    await (await run.fork((await run.history())[1]["path"])).result()
    assert bank.counts() == {"local": (5, 5), "remote": (5, 5)}


async def test_a_compensated_step_runs_again_only_with_a_new_key(mesh, serve):
    bank = KeyedBank("b")

    async def flow(run: Run):
        async with run.saga() as saga:
            await run.step(bank.debit, "a")
            saga.undo("debit", name="refund")
            await run.call("verify", name="b")

    run = await bank.fail(mesh, serve, flow)
    with pytest.raises(RunConflict):
        await bank.retry(run)
    await (await run.fork((await run.history())[1]["path"])).result()
    assert bank.counts() == {"a": (2, 2), "refund": (1, 1)}


KILLED_AGENT = """
import asyncio, logging, os, signal, sys
sys.path.insert(0, {root!r})
from streammesh import Mesh, idempotency_key
from streammesh.agent.runs import run_executor
from tests.runs.retry_programs import World, agent_for, label_of

class KeyedWorld(World):
    left = {steps}

    def act(self, value):
        label = label_of(value)
        with open({log!r}, "a") as log:
            log.write(f"{{label}} {{idempotency_key()}}\\n")
        self.left -= 1
        if not self.left:
            os.kill(os.getpid(), signal.SIGKILL)
        if os.path.exists(os.path.join({broken!r}, label.replace("/", "-"))):
            raise ConnectionError(label)
        return super().act(value)

async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        await agent_for(KeyedWorld()).serve(mesh)

logging.disable()
run_executor.LINGER_S = 0.0
asyncio.run(main())
"""


def repeatable(node):
    """Replace at-most-once steps, which a kill would leave in doubt, and make the equal calls local steps."""
    if isinstance(node, list):
        return [repeatable(part) for part in node]
    return {"once": "local", "ping": "tick"}.get(node, node)


@pytest.mark.full
@pytest.mark.leaves_work
@pytest.mark.timeout(600)
async def test_generated_runs_use_one_key_for_each_step_despite_parks_kills_and_retries(
    mesh, script, tmp_path, request
):
    log, broken, turns = tmp_path / "keys", tmp_path / "broken", asyncio.Semaphore(12)
    broken.mkdir()
    seeds, kills = range(request.config.option.programs or 16), []

    async def restart_agents():
        while True:
            root = str(request.config.rootpath)
            process = script(KILLED_AGENT.format(root=root, steps=150, log=str(log), broken=str(broken)))
            kills.append(await eventually(process.poll, timeout=600))

    async def succeeds(seed):
        program, expected, outages = case_of(seed)
        async with turns:
            run = None
            for outage in (*outages, (), (), ()):
                for label in (*expected.regular, *expected.always_failing):
                    flag = broken / label.replace("/", "-")
                    flag.touch() if label in (*outage, *expected.always_failing) else flag.unlink(missing_ok=True)
                if run is None:
                    run = await mesh.start("program", id=f"case{seed}", node=repeatable(program), item=f"case{seed}")
                else:
                    await run.retry()
                if (state := (await ended(mesh, run)).state) != "failed":
                    break
            return state == "succeeded"

    restarting = asyncio.create_task(restart_agents())
    try:
        succeeded = await asyncio.gather(*map(succeeds, seeds))
    finally:
        restarting.cancel()
    keys = defaultdict(set)
    for label, key in map(str.split, log.read_text().splitlines()):
        keys[label].add(key)
    assert len(set().union(*keys.values())) == sum(map(len, keys.values())), "different work shares a key"
    for seed in compress(seeds, succeeded):
        expected = case_of(seed)[1]
        assert [label for label in (*expected.regular, *expected.cleanup) if len(keys[label]) != 1] == []
        assert len(keys[f"case{seed}/tick"]) == expected.pings, f"the equal calls of case {seed}"
    assert set(kills) == {-9}
    assert sum(succeeded) > 0.7 * len(seeds)
