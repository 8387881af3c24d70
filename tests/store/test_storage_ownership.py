"""A storage belongs to one mesh. Without that mesh's marker it is unavailable, and a copy of Redis cannot change it."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent.liveness import storage_watch
from streammesh.client.storage_url import open_storage
from streammesh.errors import RunNotFound, StorageUnavailable
from streammesh.store.storage import guarded_storage
from streammesh.store.storage import ownership as storage_ownership
from streammesh.store.storage.copying import StorageCopy
from streammesh.store.storage.ownership import ClaimPending
from streammesh.testing import working
from tests.support.eventually import eventually, eventually_sync
from tests.support.large_values_app import text_of
from tests.support.servers import Server
from tests.support.topologies import ask

TEXT = text_of(1.1)
#: The name that the Redis of every environment has, as in Compose or Kubernetes.
SERVICE = "redis://redis:6379"


@pytest.fixture(autouse=True)
def _check_often(monkeypatch):
    monkeypatch.setattr(guarded_storage, "TRUSTED_S", 0.0)
    monkeypatch.setattr(storage_watch, "CHECK_INTERVAL_S", 0.2)


@pytest.fixture
def start_redis(server, tmp_path):
    """Start a server. With `copy_of`, it starts from the files of another one."""
    started = []

    def start(copy_of=None, **options):
        folder = tmp_path / f"redis-{len(started)}"
        if copy_of:
            shutil.copytree(copy_of.directory, folder)
        folder.mkdir(exist_ok=True)
        started.append(Server(server.flavour, folder, {"appendfsync": "always", **options}))
        started[-1].start()
        return started[-1]

    yield start
    for one in started:
        one.kill()


@pytest.fixture
async def connect(directory_url, namespace):
    """Open a client. With `known_as`, it believes that it has reached its Redis at that URL."""
    async with AsyncExitStack() as stack:

        async def open_mesh(url, storage=directory_url, known_as=None):
            mesh = await stack.enter_async_context(Mesh.connect(url, namespace=namespace, storage=storage, patience=2))
            if known_as:
                mesh.store.external.ownership._url = known_as
            return mesh

        yield open_mesh


def shop():
    agent = Agent("shop")

    @agent.capability("measure")
    async def measure(text: str) -> int:
        return len(text)

    @agent.workflow("invoice", retention=0)
    async def invoice(run: Run, customer: str) -> str:
        return f"invoice for {customer}"

    return agent


def files(folder):
    return {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


async def assert_unavailable(mesh, cause):
    storage = mesh.store.external
    calls = [
        storage.get("values/a"),
        storage.get("values/absent"),
        storage.put("values/b", b"b"),
        storage.put("runs/b", b"b"),
        storage.delete("values/a"),
        anext(storage.list("runs"), None),
    ]
    for call in calls:
        with pytest.raises(StorageUnavailable, match=cause):
            await call


async def archived(mesh, id):
    return not await mesh.store.command("EXISTS", mesh.keys.run(id))


async def test_second_mesh_can_neither_read_nor_change_the_runs_archived_by_the_first_mesh(
    start_redis, connect, url, tmp_path
):
    production, staging = await connect(url), await connect(start_redis().url)
    async with working(production, shop()):
        await (await production.start("invoice", customer="a customer", id="order-7")).result(30)
        await eventually(lambda: archived(production, "order-7"))
    before = files(tmp_path / "storage")

    with pytest.raises(StorageUnavailable, match="belongs to another mesh"):
        await staging.run("order-7").result(30)
    async with working(staging, shop()):
        await (await staging.start("invoice", customer="a test account", id="order-7")).result(30)
        await eventually(lambda: staging.store.command("HGET", staging.keys.storage, "errors"))
    await assert_unavailable(staging, "belongs to another mesh")
    assert files(tmp_path / "storage") == before
    assert await production.run("order-7").result(30) == "invoice for a customer"


async def test_agent_with_the_wrong_storage_url_leaves_large_payloads_to_other_agents(connect, url, tmp_path):
    (tmp_path / "unshared").mkdir()
    mesh, stray = await connect(url), await connect(url, (tmp_path / "unshared").as_uri())
    task = await mesh.enqueue("measure", text=TEXT)

    async def deferred():
        return await mesh.store.command("ZSCORE", mesh.keys.due(0), f"task:{task.id}")

    async with working(stray, shop()):
        await eventually(deferred)
    async with working(mesh, shop()):
        assert await task.result(45) == len(TEXT)
    assert files(tmp_path / "unshared") == {}


async def test_unmounted_storage_directory_raises_storage_unavailable_and_is_not_written_to(
    connect, url, tmp_path, monkeypatch
):
    mesh, disk = await connect(url), tmp_path / "storage"
    await mesh.store.external.put("values/a", b"a")
    disk.rename(tmp_path / "away")
    disk.mkdir()
    # The first call still trusts the last check.
    monkeypatch.setattr(guarded_storage, "TRUSTED_S", 3600.0)
    await assert_unavailable(mesh, "marker")
    await assert_unavailable(await connect(url), "lacks this mesh's marker")
    with pytest.raises(StorageUnavailable):
        await mesh.run("order-7").head()
    # An agent may be about to name a restarted Redis in the marker.
    with pytest.raises(StorageUnavailable):
        await mesh.store.external.unguarded.put("mesh.json", b"{}")
    await mesh.store.command("DEL", mesh.keys.storage)
    await assert_unavailable(mesh, "marker")
    assert list(disk.iterdir()) == []

    (tmp_path / "away").replace(disk)
    assert await mesh.store.external.get("values/a") == b"a"
    with pytest.raises(RunNotFound):
        await mesh.run("order-7").head()


async def test_404_from_a_broken_s3_proxy_raises_storage_unavailable(connect, url, fake_s3, monkeypatch):
    mesh = await connect(url, fake_s3.url)
    for call in (lambda: mesh.store.external.get("values/a"), lambda: mesh.store.external.delete("values/a")):
        fake_s3.proxy_down = False
        await mesh.store.external.put("values/a", b"a")
        await mesh.store.external.verify(owner=True)
        fake_s3.proxy_down = True
        monkeypatch.setattr(guarded_storage, "TRUSTED_S", 3600.0)
        with pytest.raises(StorageUnavailable):
            await call()


@pytest.mark.parametrize("call", ["put", "delete", "list"])
async def test_storage_call_raises_storage_unavailable_even_if_the_s3_server_was_only_briefly_empty(
    connect, url, fake_s3, monkeypatch, call
):
    monkeypatch.setattr(guarded_storage, "TRUSTED_S", 60.0)
    storage = (await connect(url, fake_s3.url)).store.external
    await storage.put("runs/a", b"a")
    volume, fake_s3.objects = fake_s3.objects, {}
    read_state = storage.ownership._state

    async def state_after_an_outage():
        fake_s3.objects = volume
        return await read_state()

    monkeypatch.setattr(storage.ownership, "_state", state_after_an_outage)
    calls = {
        "put": lambda: storage.put("values/b", b"b"),
        "delete": lambda: storage.delete("runs/a"),
        "list": lambda: anext(storage.list("runs"), None),
    }
    with pytest.raises(StorageUnavailable, match=r"disappeared|lacks this mesh's marker"):
        await calls[call]()


async def test_only_one_storage_is_accepted_if_clients_start_concurrently_with_different_urls(connect, url, tmp_path):
    folders = [tmp_path / name for name in "ab"]
    for folder in folders:
        folder.mkdir()
    meshes = [await connect(url, folder.as_uri()) for folder in folders * 4]
    outcomes = await asyncio.gather(*(one.store.external.maintain() for one in meshes), return_exceptions=True)
    accepted = [outcome is None for outcome in outcomes]
    assert accepted in ([True, False] * 4, [False, True] * 4)
    assert [bool(files(folder)) for folder in folders] == accepted[:2]


async def test_in_memory_mesh_ignores_the_storage_url_environment_variable(monkeypatch, directory_url, namespace):
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    assert Mesh.connect("memory://").store.external is None
    async with Mesh.connect("memory://", namespace=namespace, storage=directory_url) as mesh:
        await mesh.store.external.put("runs/a", b"a")


# -- copies of Redis


async def test_a_copy_of_redis_at_another_address_cannot_use_the_storage(start_redis, connect, tmp_path):
    original = start_redis()
    await (await connect(original.url)).store.external.put("values/a", b"a")
    copy, before = start_redis(copy_of=original), files(tmp_path / "storage")
    original.kill()
    await assert_unavailable(await connect(copy.url), "has a copy of that server's data")
    assert files(tmp_path / "storage") == before


async def test_a_redis_restored_at_another_address_gets_objects_from_a_backup(start_redis, connect, tmp_path):
    original = start_redis()
    await (storage := (await connect(original.url)).store.external).put("values/a", b"a")
    backup = open_storage(shutil.copytree(tmp_path / "storage", tmp_path / "backup").as_uri(), storage.namespace)
    await storage.delete("values/a")
    await storage.put("values/b", b"b")
    restored = await connect(start_redis(copy_of=original).url)
    await (copy := StorageCopy(restored.store, backup, restored.store.external)).plan()
    await copy.carry_out(lambda *_: None)
    assert [await storage.get(key) for key in ("values/a", "values/b")] == [b"a", b"b"]


async def test_redis_copy_at_the_same_address_is_denied_the_storage_even_after_restarts(
    start_redis, connect, monkeypatch
):
    original = start_redis()
    production = await connect(original.url, known_as=SERVICE)
    await production.store.external.put("values/a", b"a")
    copy = start_redis(copy_of=original)
    staging = await connect(copy.url, known_as=SERVICE)
    with pytest.raises(ClaimPending):
        await staging.store.external.delete("values/a")

    async def rejected():
        (error,) = await asyncio.gather(staging.store.external.delete("values/a"), return_exceptions=True)
        return not isinstance(error, ClaimPending) and error

    async with working(production, shop()):
        assert "has a copy" in str(await eventually(rejected))
    # Production restarts completely, and the copy has had all the time it needs.
    monkeypatch.setattr(storage_ownership, "CLAIM_WAIT_S", 0.0)
    for one in (original, copy):
        one.kill()
        one.start()
    await assert_unavailable(await connect(copy.url, known_as=SERVICE), "has a copy")
    restarted = await connect(original.url, known_as=SERVICE)
    await restarted.store.external.verify(owner=True)
    assert await restarted.store.external.get("values/a") == b"a"


async def test_redis_on_a_cloned_machine_cannot_immediately_delete_from_the_storage(
    start_redis, connect, tmp_path, monkeypatch
):
    original, local = start_redis(), "redis://localhost:6379"
    await (await connect(original.url, known_as=local)).store.external.put("values/a", b"a")
    (tmp_path / "boot_id").write_text("another boot")
    monkeypatch.setattr("streammesh.store.storage.marker.BOOT_ID", tmp_path / "boot_id")
    clone = await connect(start_redis(copy_of=original).url, known_as=local)
    with pytest.raises(ClaimPending):
        await clone.store.external.delete("values/a")


# -- restarts and failovers


@pytest.mark.parametrize("persistence", ["yes", "no"])
@pytest.mark.parametrize("witness", ["a process that kept running", "the port on this machine"])
async def test_storage_is_usable_immediately_after_redis_restarts(start_redis, connect, witness, persistence):
    redis, known_as = start_redis(appendonly=persistence), SERVICE if "process" in witness else None
    mesh = await connect(redis.url, known_as=known_as)
    await mesh.store.external.put("runs/a", b"a")
    for _ in range(2):
        redis.kill()
        redis.start()
        mesh = mesh if known_as else await connect(redis.url)
        await mesh.store.external.put("runs/b", b"b")
        assert await mesh.store.external.get("runs/a") == b"a"


@pytest.mark.parametrize("change", ["restart", "failover to another address"])
async def test_storage_deletes_by_a_new_client_are_temporarily_rejected_after_a_redis_restart_or_failover(
    start_redis, connect, monkeypatch, change
):
    redis, address = start_redis(**{"repl-diskless-sync-delay": "0"}), SERVICE
    if change != "restart":
        replica, address = start_redis(), "redis://standby:6379"
        ask(replica, "REPLICAOF", "127.0.0.1", redis.port)
        eventually_sync(lambda: "connected" in str(ask(replica, "ROLE")))
    mesh = await connect(redis.url, known_as=SERVICE)
    await mesh.store.external.put("runs/a", b"a")
    if change == "restart":
        redis.kill()
        redis.start()
    else:
        await eventually(lambda: ask(replica, "HEXISTS", mesh.keys.storage, "id"))
        redis.kill()
        ask(redis := replica, "REPLICAOF", "NO", "ONE")

    storage = (await connect(redis.url, known_as=address)).store.external
    await storage.put("values/b", b"b")
    assert await storage.get("runs/a") == b"a"
    tunnel = await connect(redis.url, known_as="redis://localhost:7000")
    # An outage of the storage may have filled Redis.
    ask(redis, "CONFIG", "SET", "maxmemory", "1")
    with pytest.raises(ClaimPending, match=r"Try again in \d+ s"):
        await storage.delete("runs/a")
    assert await tunnel.store.external.get("runs/a") == b"a"
    monkeypatch.setattr(storage_ownership, "CLAIM_WAIT_S", 0.0)
    await storage.delete("runs/a")
    assert await storage.get("runs/a") is None


async def test_an_embedded_server_keeps_its_storage_if_the_host_name_changes(directory_url, tmp_path, monkeypatch):
    for host in ("laptop.home", "laptop.office"):
        monkeypatch.setattr("socket.gethostname", lambda host=host: host)
        async with Mesh.connect(f"embedded://{tmp_path}/redis", storage=directory_url) as mesh:
            await mesh.store.external.put(f"runs/{host}", b"a")
            assert await mesh.store.external.get("runs/laptop.home") == b"a"


async def test_new_empty_redis_is_denied_the_storage_of_the_previous_redis_at_its_address(start_redis, connect):
    await (await connect(start_redis().url, known_as=SERVICE)).store.external.put("values/a", b"a")
    await assert_unavailable(await connect(start_redis().url, known_as=SERVICE), "belongs to another mesh")


async def test_ownership_marker_records_redis_addresses_only_on_creation_and_maintenance(
    connect, url, tmp_path, namespace
):
    await (await connect(url, known_as=SERVICE)).store.external.put("values/a", b"a")
    await (await connect(url, known_as="redis://:secret@localhost:7000")).store.external.delete("values/a")
    await (await connect(url, known_as="redis://user:secret@internal:6379?password=secret")).store.external.maintain()
    marker = json.loads((tmp_path / "storage" / namespace / "mesh.json").read_text())
    assert marker["addresses"] == [f"{SERVICE}/1", "redis://internal:6379/1"]


# -- storages without a marker


@pytest.mark.parametrize("stored", ["value", "run", "expired run"])
@pytest.mark.parametrize("mistake", ["unmounted", "other path"])
async def test_mesh_upgraded_from_release_0_3_adopts_its_existing_storage_and_rejects_an_empty_directory(
    connect, url, tmp_path, directory_url, namespace, stored, mistake
):
    earlier, disk = await connect(url), tmp_path / "storage"
    earlier.store.external = open_storage(directory_url, namespace)
    if stored == "value":
        task = await earlier.enqueue("measure", text=TEXT)
    else:
        await earlier.start("invoice", customer="a customer", id="order-7", retention=3600 if stored == "run" else 0)
        await shop().serve(earlier, burst=True)
        await eventually(lambda: (is_done if stored == "run" else archived)(earlier, "order-7"))
        await earlier.store.command("HDEL", earlier.keys.archive_state(0), "needs_marker")
    assert not list(tmp_path.rglob("mesh.json"))

    disk.rename(tmp_path / "away")
    (empty := disk if mistake == "unmounted" else tmp_path / "empty").mkdir()
    await assert_unavailable(await connect(url, empty.as_uri()), "lacks this mesh's marker")
    assert files(empty) == {}
    (tmp_path / "away").replace(disk)
    mesh = await connect(url)
    async with working(mesh, shop()):
        await eventually(lambda: list(disk.rglob("mesh.json")))
        if stored == "value":
            assert await task.result(30) == len(TEXT)


async def test_new_mesh_can_archive_runs_after_a_typo_in_the_storage_url_is_corrected(connect, url, tmp_path):
    typo = await connect(url, (tmp_path / "typo").as_uri())
    await typo.start("invoice", customer="a customer", id="order-7")
    await shop().serve(typo, burst=True)
    await shop().serve(mesh := await connect(url), burst=True)
    await eventually(lambda: archived(mesh, "order-7"))
    assert await mesh.run("order-7").result(30) == "invoice for a customer"


async def test_storage_stays_readable_after_a_crash_while_taking_ownership_of_it(connect, url, monkeypatch):
    storage = (await connect(url)).store.external
    await storage.put("values/a", b"a")
    note = storage.ownership.note

    async def crash_before_the_identity(field, value):
        assert field != "id"
        await note(field, value)

    monkeypatch.setattr(storage.ownership, "note", crash_before_the_identity)
    with pytest.raises(AssertionError):
        await storage.ownership.adopt()
    assert await (await connect(url)).store.external.get("values/a") == b"a"


async def is_done(mesh, id):
    return await mesh.store.command("HGET", mesh.keys.run(id), "archive") == "done"


@pytest.mark.parametrize("content", [b"", b"[]", b'{"mesh": "a"}', b"\xff"])
async def test_corrupt_ownership_file_makes_the_storage_unavailable_until_it_is_rewritten(
    connect, url, tmp_path, namespace, content
):
    mesh = await connect(url)
    await mesh.store.external.put("values/a", b"a")
    (tmp_path / "storage" / namespace / "mesh.json").write_bytes(content)
    await assert_unavailable(mesh, "is damaged")
    await mesh.store.external.ownership.adopt()
    assert await mesh.store.external.get("values/a") == b"a"


async def test_the_late_marker_of_an_interrupted_process_does_not_lock_the_mesh_out(connect, url, monkeypatch):
    stopped, other = (await connect(url)).store.external, (await connect(url)).store.external
    storage, writes = stopped.ownership._storage, []

    async def slow_put(*args):
        writes.append(args)
        await asyncio.Event().wait()

    with monkeypatch.context() as slow_disk:
        slow_disk.setattr(storage, "put", slow_put)
        first = asyncio.create_task(stopped.put("runs/a", b"a"))
        await eventually(lambda: writes)
        first.cancel()
        await asyncio.wait([first])
    await other.put("runs/b", b"b")
    # Cancelling does not stop a write that a thread or a server has begun.
    await storage.put(*writes[0])
    assert await other.get("runs/b") == b"b"
