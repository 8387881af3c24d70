"""Whatever `prune` deletes, open runs finish, and the remaining failed runs are retried without repeating work."""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, Unique
from streammesh.erasure.pruning import FINAL_STATES, Pruned, PruneFilter, Pruning
from streammesh.erasure.selection import root_of
from streammesh.errors import RunNotFound, TaskDead, TaskNotFound
from streammesh.runs.archive.queue import ArchiveQueue
from tests.erasure.shop import ADA, PADDING, Customer, running, shop_agent, traces_of
from tests.support.data_scan import Place, places_with
from tests.support.driven_archive import archived
from tests.support.eventually import eventually
from tests.support.seeds import seeds

#: A list of steps. A step is its kind, then a number that names its effect, or the programs that it starts.
Program = list[list[Any]]
LATER = "9999"


async def prune(mesh: Mesh, *states: str, dry_run: bool = False, before: str = LATER, **names: Any) -> Pruned:
    filter = PruneFilter(before, states=frozenset(states), **{kind: frozenset(some) for kind, some in names.items()})
    return await Pruning(mesh.store, mesh.keys, mesh.journal, filter, dry_run=dry_run).run()


def generated(chance: random.Random, numbers: Iterator[int], depth: int = 0) -> Program:
    kinds = ["work", "work", "limited", "unique", "flaky", "hold"]
    kinds += ["child", "twice", "both"] * 2 if depth < 2 else []
    program: Program = []
    for kind in chance.choices(kinds, k=chance.randint(1, 3 - min(depth, 1))):
        inner = [generated(chance, numbers, depth + 1) for _ in range({"child": 1, "twice": 1, "both": 2}.get(kind, 0))]
        program.append([kind, next(numbers), *inner])
    if not depth and chance.random() < 0.3:
        program.insert(chance.randrange(len(program)), ["again", next(numbers)])
    return program


def effects_of(program: Program) -> list[int]:
    return [
        number
        for kind, own, *inner in program
        for number in ([n for one in inner for n in effects_of(one)] if inner or kind == "again" else [own])
    ]


class World:
    """An agent that executes programs. Until `recover`, `flaky` steps fail and `hold` steps keep running."""

    def __init__(self) -> None:
        self.effects = Counter[int]()
        self.results: dict[str, list[int]] = {}
        self.blocked = set[int]()
        self.recovered = asyncio.Event()

    def agent(self) -> Agent:
        agent = Agent("world", slots=200, grace=0)
        agent.limit("some", concurrency=100)

        @agent.capability("work")
        @agent.capability("limited", limits=["some"])
        async def work(number: int) -> int:
            self.effects[number] += 1
            return number

        @agent.capability("flaky", retries=0)
        async def flaky(number: int) -> int:
            if not self.recovered.is_set():
                raise ValueError("an outage")
            self.effects[number] += 1
            return number

        @agent.capability("hold")
        async def hold(number: int) -> int:
            self.blocked.add(number)
            await self.recovered.wait()
            self.effects[number] += 1
            return number

        @agent.workflow("root")
        @agent.workflow("part")
        async def execute(run: Run, program: Program, done: list[int]) -> list[int]:
            done, named = [*done], []
            for at, (kind, number, *inner) in enumerate(program):
                inputs = [{"program": one, "done": []} for one in inner]
                if kind == "again":
                    run.continue_as_new(program=program[at + 1 :], done=done)
                elif kind == "unique":
                    done.append(await run.call("work", {"number": number}, unique=f"{root_of(run.id)}:{number}"))
                elif kind == "twice":
                    done += await run.child("part", inputs[0], id=f"n{number}")
                    named.append((inputs[0], f"n{number}"))
                elif inner:
                    for result in await asyncio.gather(*(run.child("part", input) for input in inputs)):
                        done += result
                else:
                    done.append(await run.call(kind, number=number))
            for input, id in named:
                await run.child("part", input, id=id)
            self.results[run.id] = done
            return done

        return agent


async def state_of(mesh: Mesh, id: str) -> str:
    return str(await mesh.store.command("HGET", mesh.keys.run(id), "state") or "")


async def work_data(mesh: Mesh) -> dict[Place, str]:
    """Return the records, journals and index entries."""
    kinds = re.compile(r"}:(run:|task:|journal:|large:|started:~(?!limit))")
    return {place: text for place, text in (await places_with(mesh.namespace, mesh)).items() if kinds.search(place[0])}


async def check_rule(mesh: Mesh, seed: int, size: int) -> None:
    chance, world, numbers = random.Random(seed), World(), count()
    programs = {f"run-{n}": generated(chance, numbers) for n in range(size)}

    async def are_blocked_or_finished() -> bool:
        for id, program in programs.items():
            if await state_of(mesh, id) not in ("succeeded", "failed") and world.blocked.isdisjoint(
                effects_of(program)
            ):
                return False
        return True

    async with running(world.agent(), mesh):
        for id, program in programs.items():
            await mesh.start("root", {"program": program, "done": []}, id=id, headers={"seed": str(seed)})
        await eventually(are_blocked_or_finished, timeout=60)
    async for letter in mesh.dead.letters():
        if chance.random() < 0.5:
            await mesh.dead.remove(letter, keep_record=chance.random() < 0.5)

    failed = {id for id in programs if await state_of(mesh, id) == "failed"}
    filters: list[dict[str, Any]] = [{}, {"workflows": ["part"]}, {"capabilities": ["work", "limited", "flaky"]}]
    states = chance.sample(FINAL_STATES, chance.randint(1, 5)) if seed % 2 else []
    for filter in filters[1:] + filters[: seed % 3 != 1]:
        before = await work_data(mesh)
        predicted = await prune(mesh, *(FINAL_STATES if filter else states), dry_run=True, **filter)
        assert await work_data(mesh) == before
        assert await prune(mesh, *(FINAL_STATES if filter else states), **filter) == predicted
    if "failed" not in states:
        assert {id for id in programs if await state_of(mesh, id) == "failed"} == failed

    async def finish(id: str) -> None:
        async def is_finished() -> bool:
            if (state := await state_of(mesh, id)) == "failed":
                with suppress(RunNotFound):
                    await mesh.run(id).retry()
            return state in ("", "succeeded")

        await eventually(is_finished, timeout=30)

    world.recovered.set()
    async with running(world.agent(), mesh):
        finishing = asyncio.gather(*map(finish, programs))
        while not finishing.done():
            await prune(mesh, *states)
            await asyncio.wait([finishing], timeout=0.02)
        await finishing

    assert [number for number, times in world.effects.items() if times > 1] == []
    for id, program in programs.items():
        if id in world.results or "failed" not in states:
            assert world.results[id] == effects_of(program)
            assert all(world.effects[number] for number in effects_of(program))
    if "failed" not in states:
        async for letter in mesh.dead.letters():
            await mesh.dead.remove(letter)
        await prune(mesh, *FINAL_STATES)
        assert await work_data(mesh) == {}


@pytest.mark.parametrize("seed", seeds(2))
async def test_generated_runs_finish_once_whatever_is_pruned(url: str, namespace: str, seed: int) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        await check_rule(mesh, seed, 8)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(24))
async def test_many_generated_runs_finish_once_whatever_is_pruned(url: str, namespace: str, seed: int) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=1 + seed % 5) as mesh:
        await check_rule(mesh, seed, 25)


@pytest.mark.parametrize("change", ["retry", "reuse"])
async def test_a_run_that_changes_after_the_scan_is_kept(
    url: str, namespace: str, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh:
        input = {"program": [["work", 1], ["flaky", 2]], "done": []}
        async with running(World().agent(), mesh):
            run = await mesh.start("root", input, id="order")
            await mesh.results([run], raising=False)
        call, changes = mesh.store.run, [change]

        async def change_first(name: str, *args: Any, **options: Any) -> Any:
            if name == "prune_records" and changes and changes.pop():
                await (
                    run.retry() if change == "retry" else mesh.start("root", input, id="order", on_conflict="replace")
                )
            return await call(name, *args, **options)

        monkeypatch.setattr(mesh.store, "run", change_first)
        assert not (await prune(mesh, "failed")).counts
        assert await state_of(mesh, "order") == "queued"


async def test_an_open_run_does_not_keep_the_work_of_its_earlier_generations(url: str, namespace: str) -> None:
    world, steps = World(), [["child", 1, [["work", 2]]], ["work", 3]]
    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh, running(world.agent(), mesh):
        await mesh.start("root", {"program": [*steps, ["again", 0], *steps, ["hold", 4]], "done": []})
        await eventually(lambda: world.blocked)
        pruned = await prune(mesh)
        assert pruned.counts == {("run", "part", "succeeded"): 1, ("task", "work", "succeeded"): 3}
        assert pruned.kept == {"needed": 2}


async def test_runs_are_archived_before_they_are_pruned_and_kept_without_the_storage(mesh: Mesh, ada: Customer) -> None:
    storage = mesh.store.external
    assert storage is not None
    await storage.verify(owner=True)
    for id in ("missed", "queued"):
        await (await mesh.start("order", id=id)).terminate()
        for shard in range(mesh.keys.shards):
            await ArchiveQueue(mesh.store, mesh.keys).act(shard, "on", storage.where)
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as without:
        assert await prune(without, dry_run=True) == await prune(without) == Pruned(kept=Counter(unarchived=2))
    assert (await prune(mesh, dry_run=True)).counts.total() == 2
    assert await archived(storage) == []
    assert (await prune(mesh)).counts.total() == 2
    assert [run.head.id for run in await archived(storage)] == ["missed", "queued"]
    assert (await mesh.run("queued").head()).from_archive


@pytest.mark.usefixtures("served")
async def test_tasks_stay_while_a_letter_or_key_depends_on_them(mesh: Mesh, ada: Customer) -> None:
    unique = await mesh.enqueue("echo", text="kept", unique=Unique("key", within=3600))
    await unique.result()
    await ada.dead_task()
    await ada.dead_task_that_blocks_its_key()
    assert (await prune(mesh)).kept.keys() == {"letter", "busy"}
    async for letter in mesh.dead.letters():
        assert await mesh.dead.remove(letter, keep_record=False)
    await prune(mesh)
    assert {record.capability for record in await mesh.tasks()} == {"echo", "fail-in-order"}
    assert await (await mesh.enqueue("echo", text="other", unique=Unique("key", within=3600))).result() == "kept"


async def test_pruning_frees_chunks_and_large_values_and_the_ids(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        ada, gate = Customer(mesh, ADA), asyncio.Event()
        gate.set()
        id = next(id for id in "abcdefgh" if mesh.keys.shard_of(id))
        async with running(shop_agent(gate), mesh):
            await asyncio.gather(ada.large_task(), ada.large_run())
            for text in ("first", "second"):
                assert await mesh.call("hold-limited", text=text, id=id, timeout=30) == text
                await prune(mesh)
        assert await places_with(PADDING[:1000], mesh) == {}
        assert [key for key, _ in await places_with(ADA, mesh) if ":chunks:" in key] == []


@pytest.mark.usefixtures("served")
async def test_removing_a_dead_letter_deletes_only_its_own_record_and_only_on_request(mesh: Mesh) -> None:
    for _ in range(3):
        await mesh.store.command("DEL", mesh.keys.task("same"))
        with pytest.raises(TaskDead):
            await mesh.call("fail", text="", id="same", timeout=30)
    first, _, last = [letter async for letter in mesh.dead.letters()]
    assert await mesh.dead.remove(first, keep_record=False)
    assert (await mesh.task("same").record()).state == "dead"
    assert await mesh.dead.remove(last, keep_record=False)
    with pytest.raises(TaskNotFound):
        await mesh.task("same").record()


async def test_a_full_server_can_be_erased_archived_and_pruned(mesh: Mesh, ada: Customer, bob: Customer) -> None:
    storage = mesh.store.external
    assert storage is not None
    for customer in (ada, bob):
        run = await mesh.start("order", text=customer.name + PADDING, id=customer.name, headers=customer.headers)
        await ArchiveQueue(mesh.store, mesh.keys).act(mesh.keys.shard_of(run.id), "on", storage.where)
        await run.terminate()
    await mesh.store.ask_each("CONFIG", "SET", "maxmemory", 1)
    try:
        await mesh.erase(header=ada.headers)
        assert (await prune(mesh)).counts.total() == 1
    finally:
        await mesh.store.ask_each("CONFIG", "SET", "maxmemory", 0)
    assert await traces_of(ADA, mesh) == []
    assert [run.head.id for run in await archived(storage)] == [bob.name]


async def test_nothing_of_a_run_is_pruned_while_its_end_is_being_applied_in_pieces(mesh: Mesh) -> None:
    await (await mesh.start("order", id="wide")).terminate()
    releases = mesh.keys.releases(mesh.keys.shard_of("wide"))
    await mesh.store.command("HSET", mesh.keys.run("wide"), "releasing", 1)
    await mesh.store.command("RPUSH", releases, "task wide wide~a/b.0")
    assert await prune(mesh) == Pruned(kept=Counter(busy=1))
    await mesh.store.command("DEL", releases)
    assert (await prune(mesh)).counts.total() == 1


async def test_a_shared_task_stays_for_each_run_that_waited_for_it(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh:
        task, run = await mesh.enqueue("shared"), await mesh.start("order")
        await mesh.store.command("HSET", mesh.keys.task(task.id), "waiters", f"run=gone=a.0 run={run.id}=a.0")
        await task.cancel()
        assert await prune(mesh) == Pruned(kept=Counter(needed=1))
        await run.terminate()
        assert (await prune(mesh)).counts.total() == 2


async def test_the_proxy_of_a_step_stays_for_its_run_even_without_the_original_task(mesh: Mesh) -> None:
    run, origin = await mesh.start("order", id="order"), "order~life/limited.0"
    await mesh.queue.put("limited", mesh.keys.work_of(origin), b"{}", "normal", ("waiters", f"forwarded={origin}"))
    await mesh.queue.cancel([mesh.keys.work_of(origin)])
    assert await prune(mesh) == Pruned(kept=Counter(needed=1))
    await run.terminate()
    assert (await prune(mesh)).counts.total() == 2
