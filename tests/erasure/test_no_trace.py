"""After `erase`, nothing stored has the customer's name. Other data is unchanged, and other work finishes."""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.errors import MeshError, ResultTimeout, RunCancelled, TaskCancelled
from streammesh.tasks.proxies import Proxies
from streammesh.testing.leaks import leaked_keys
from tests.erasure.shop import ADA, BOB, STATES, Customer, running, shop_agent, traces_of
from tests.support.acl_users import Users
from tests.support.data_scan import places_with, stored_data
from tests.support.eventually import eventually
from tests.support.seeds import seeds
from tests.support.topologies import Cluster

#: Fields and keys that agents change in the background.
MOVING = re.compile(
    r":run:\S+ (archive|state|agent|client|entry|attempt|commit|committed_at|rested|waits|waiters)$"
    r"|:task:\S+ (due|delay|error|entry|attempt|state|started_at)$"
    r"|:(started:~|tally:|due |rate:|tasks:|runs:|mail:|large:~\w+ |(large|journal):\S*~~)|/\.tmp/"
)


class Interrupted(BaseException):
    pass


@contextmanager
def interrupted_at(mesh: Mesh, count: int) -> Iterator[None]:
    """Abort the block at its ``count``-th write. An erasure has no cleanup code, so this equals a kill."""
    left = count

    def guarded(call: Any) -> Any:
        async def after(*args: Any, **options: Any) -> Any:
            nonlocal left
            reply = await call(*args, **options)
            left -= 1
            if left == 0:
                raise Interrupted
            return reply

        return after

    with pytest.MonkeyPatch.context() as patch, suppress(Interrupted):
        patch.setattr("streammesh.erasure.erasure.BATCH", 4)
        patch.setattr(mesh.store, "run", guarded(mesh.store.run))
        if mesh.store.external:
            patch.setattr(mesh.store.external, "delete", guarded(mesh.store.external.delete))
        yield


async def listed_ids(mesh: Mesh, customer: Customer) -> set[str]:
    runs, tasks = (
        await mesh.runs(header=customer.headers, limit=500),
        await mesh.tasks(header=customer.headers, limit=500),
    )
    return {run.id for run in runs} | {task.id for task in tasks}


async def check_rule(mesh: Mesh, seed: int, states: list[str], eraser_url: str | None = None) -> None:
    chance, gate = random.Random(seed), asyncio.Event()
    ada, bob = Customer(mesh, ADA), Customer(mesh, BOB)
    storage = mesh.store.external and mesh.store.external.url
    async with (
        running(shop_agent(gate), mesh),
        Mesh.connect(eraser_url or mesh.url, namespace=mesh.namespace, storage=storage) as eraser,
    ):
        work = [getattr(customer, state) for customer in (ada, bob) for state in states]
        chance.shuffle(work)
        await asyncio.gather(*(create() for create in work))
        waiting = mesh.results([work for work, _ in ada.open], raising=False, timeout=25)
        waiters = asyncio.create_task(waiting)
        before, listed = await places_with(BOB, mesh), await listed_ids(mesh, bob)
        assert await places_with(ADA, mesh)
        # These runs are on their way to the archive.
        await asyncio.gather(*(ada.succeeded_run() for _ in range(chance.randrange(3))))

        for _ in range(seed % 4):
            with interrupted_at(eraser, chance.randint(1, 12)):
                await eraser.erase(header=ada.headers)
        await eraser.erase(header=ada.headers)

        assert await traces_of(ADA, mesh) == []
        after = await places_with(BOB, mesh)
        stable = (place for place in before if not MOVING.search(" ".join(place)) and "nudge" not in before[place])
        assert [place for place in stable if after.get(place) != before[place]] == []
        assert await listed_ids(mesh, bob) >= listed
        assert all(isinstance(one, MeshError) and not isinstance(one, ResultTimeout) for one in await waiters)

        gate.set()
        for (_, action), outcome in zip(bob.open, await bob.finish(), strict=True):
            cancelled = getattr(action, "__name__", "") == "cancel"
            assert isinstance(outcome, TaskCancelled | RunCancelled) if cancelled else outcome == BOB
        assert await traces_of(ADA, mesh) == []
        await eventually(lambda: has_no_leaks(mesh))


async def has_no_leaks(mesh: Mesh) -> bool:
    """Check that no slot, wait queue or count of waiting runs is left, except for the key that a dead task blocks."""
    leaks = [leak for leak in await leaked_keys(mesh) if not re.search(r"slots:ordered|is dead, |:(mail|inbox):", leak)]
    assert leaks == []
    counts = Counter[str]()
    for (key, name), text in (await stored_data(mesh)).items():
        if key.endswith(":tally:order") and name in ("parked", "paused", "stuck"):
            counts[name] += abs(int(text))
        elif key.endswith("slots:ordered"):
            assert await mesh.store.command("EXISTS", mesh.keys.task(name))
    assert not +counts
    return True


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(20))
async def test_erase_leaves_no_trace_of_randomly_generated_tasks_and_runs(
    url: str, namespace: str, storage_url: str, seed: int
) -> None:
    chance = random.Random(seed)
    storage = storage_url if seed % 5 else None
    async with Mesh.connect(url, namespace=namespace, shards=chance.choice([1, 4]), storage=storage) as mesh:
        await check_rule(mesh, seed, chance.choices(STATES, k=chance.randint(1, 25)))


@pytest.mark.parametrize("delay", [None, 3600])
async def test_erase_ends_a_task_whose_proxy_has_started(url: str, namespace: str, delay: float | None) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        id = next(id for n in range(20) if mesh.keys.shard_of(id := f"{ADA}-{n}"))
        await mesh.enqueue("hold", {"text": ADA}, id=id, delay=delay, headers={"customer": ADA})
        assert await Proxies(mesh.store, mesh.keys).note_start(id, mesh.keys.work_of(id), "shop.1", 1, 0)
        await mesh.erase(header={"customer": ADA})
        assert await traces_of(ADA, mesh) == []
        assert await mesh.store.command("HGET", f"{mesh.keys.prefix(1)}totals:hold", "cancelled") == "1"


@pytest.mark.costly
async def test_operator_acl_role_can_erase_tasks_and_runs_in_every_state(
    url: str, namespace: str, directory_url: str
) -> None:
    if "cluster" in url:
        pytest.skip("not applicable: ACL users belong to one server")
    users = Users(url)
    try:
        async with Mesh.connect(url, namespace=namespace, shards=2, storage=directory_url) as mesh:
            await check_rule(mesh, 3, STATES, users.role("operator", namespace))
        assert users.refused() == []
    finally:
        users.close()


@pytest.mark.slow
@pytest.mark.parametrize("storage_url", ["s3", "postgres"], indirect=True)
async def test_erase_leaves_no_trace_on_a_cluster(cluster: Cluster, namespace: str, storage_url: str) -> None:
    try:
        async with Mesh.connect(cluster.url, namespace=namespace, shards=6, storage=storage_url) as mesh:
            await check_rule(mesh, 2, STATES)
    finally:
        cluster.clear()
