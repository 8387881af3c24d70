"""A sync `enqueue` with simple options is sent from the calling thread.

If that fails, it still creates exactly one task.
"""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from streammesh import Agent, Mesh, sync
from streammesh.errors import ConfigError, InvalidName, InvalidPayload, MeshError
from streammesh.serialization import codec
from streammesh.store.embedded import Embedded
from streammesh.store.scripts import load_script
from streammesh.store.thread_link import ImpatientLink, ThreadLink
from streammesh.sync.portal import CALLS_BEFORE_LINK, DIRECT_MAX_BYTES
from streammesh.tasks.queue import BLOCKING_OPTIONS
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.task_options import ENQUEUE_OPTIONS
from tests.conftest import ended
from tests.support.cutting_proxy import Line
from tests.support.embedded_pid import pid_of
from tests.support.eventually import eventually

agent = Agent("shop")


@agent.capability("pair")
async def pair(n: int) -> tuple[int, int]:
    return n, n


@pytest.fixture
async def line(server):
    async with Line(server.port) as line:
        yield line


@pytest.fixture
async def client(line, namespace):
    client = await asyncio.to_thread(sync.Mesh.connect(line.url, namespace=namespace).open)
    # Opens the direct connection, and loads the script.
    for _ in range(CALLS_BEFORE_LINK + 1):
        await asyncio.to_thread(client.enqueue, "other")
    yield client
    await asyncio.to_thread(client.close)


@pytest.fixture
async def mesh(server, namespace):
    async with Mesh.connect(f"redis://127.0.0.1:{server.port}/0", namespace=namespace) as mesh:
        yield mesh


async def queued(mesh):
    return await mesh.store.command("XLEN", mesh.keys.tasks("pair", "normal", 0))


async def test_sync_enqueue_does_not_use_the_event_loop_thread(client, mesh, serve, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(client._portal, "wait", None)
        by_name = await asyncio.to_thread(client.enqueue, "pair", n=1)
        by_function = await asyncio.to_thread(client.enqueue, pair, 2)
    assert by_name.created
    await serve(agent)
    assert await asyncio.to_thread(by_name.result, 10) == [1, 1]
    assert await asyncio.to_thread(by_function.result, 10) == (2, 2)


async def test_large_payload_avoids_the_short_timeout_of_the_calling_thread(client, mesh, monkeypatch):
    monkeypatch.setattr(ThreadLink, "run", None)
    task = await asyncio.to_thread(client.enqueue, "pair", n="x" * DIRECT_MAX_BYTES)
    assert task.created
    assert await queued(mesh) == 1


async def test_options_are_not_mistaken_for_payload_fields(client, mesh):
    task = await asyncio.to_thread(client.enqueue, "pair", n=1, delay=60, id="later")
    record = await mesh.task(task.id).record()
    assert (task.id, record.state, record.payload) == ("later", "delayed", {"n": 1})


LATER = datetime(2100, 1, 1, tzinfo=UTC)
SIMPLE_OPTIONS = [
    {},
    {"at": None, "priority": "normal"},
    {"at": LATER, "priority": "high"},
    {"delay": 600, "priority": "low"},
    {"id": "mine"},
    {"deadline": LATER},
    {"headers": {"user": "ada"}},
    {"key": "acme", "cost": 2.5},
]


@pytest.mark.parametrize("flow", [None, Lineage("flow", "cause", hops=2, deadline=5 * 10**12, agent="ann.1")])
async def test_simple_options_stay_on_the_calling_thread_and_store_the_same_task(client, mesh, monkeypatch, flow):
    async def stored(task):
        fields = dict((await mesh.task(task.id).record()).fields)
        await mesh.store.command("DEL", mesh.keys.task(task.id))
        times = {name: True for name in ("enqueued_at", "entry", "due") if name in fields}
        return task.created, fields | times

    assert {name for options in SIMPLE_OPTIONS for name in options} == BLOCKING_OPTIONS
    token = lineage.set(flow)
    with monkeypatch.context() as patch:
        patch.setattr(client._async, "enqueue", None)
        for options in SIMPLE_OPTIONS:
            usual = await stored(await mesh.enqueue("pair", n=1, **options))
            assert await stored(await asyncio.to_thread(client.enqueue, "pair", n=1, **options)) == usual
            # No keyword of a typed call is ambiguous.
            usual[1].pop("~keywords", None)
            assert await stored(await asyncio.to_thread(client.enqueue, pair.with_options(**options), 1)) == usual
    lineage.reset(token)


@pytest.mark.parametrize("option", sorted(ENQUEUE_OPTIONS - BLOCKING_OPTIONS))
async def test_any_other_option_takes_the_usual_path(client, mesh, monkeypatch, option):
    monkeypatch.setattr("streammesh.tasks.queue.Tasks.enqueue_blocking", None)
    value = "pull" if option == "strategy" else None
    assert (await asyncio.to_thread(client.enqueue, "pair", {"n": 1}, **{option: value})).created


async def test_errors_are_those_of_the_async_client(client, mesh):
    await mesh.enqueue("pair", n=0, id="taken")
    await mesh.enqueue("other", n=1, id="foreign")
    for options in (
        {"id": "taken"},
        {"id": "foreign"},
        {"id": "no spaces", "priority": "urgent"},
        {"id": 7, "cost": -1},
        {"delay": 1, "at": LATER},
        {"at": "noon", "deadline": "never"},
        {"headers": {"user": "\udc80"}},
        {"headers": {"id": "reserved"}},
        {"id": "late", "at": LATER.replace(year=2101), "deadline": LATER},
    ):
        for args, fields in (((), {"n": 1}), (({"n": 1},), {}), (({"n": 1},), {"extra": 1})):
            with pytest.raises(MeshError) as usual:
                await mesh.enqueue("pair", *args, **fields, **options)
            with pytest.raises(MeshError) as direct:
                await asyncio.to_thread(client.enqueue, "pair", *args, **fields, **options)
            assert (direct.type, str(direct.value)) == (usual.type, str(usual.value))
    assert await queued(mesh) == 1


async def test_known_id_is_a_duplicate_whatever_the_order_of_the_fields(client, mesh):
    payloads = ({"a": 1, "b": 2}, {"a": 1, "b": 2}, {"b": 2, "a": 1})
    tasks = [await asyncio.to_thread(client.enqueue, "pair", payload, id="once") for payload in payloads]
    assert ([task.created for task in tasks], await queued(mesh)) == ([True, False, False], 1)


async def test_large_value_with_options_is_encoded_once(client, mesh, monkeypatch):
    encode, sizes = codec.encode, []
    monkeypatch.setattr(codec, "encode", lambda *args, **options: sizes.append(1) or encode(*args, **options))
    task = await asyncio.to_thread(client.enqueue, "pair", n="x" * codec.MAX_BYTES, id="large", priority="high")
    assert (task.id, task.created, sizes) == ("large", True, [1])
    assert (await mesh.queue.full_record("large")).payload == {"n": "x" * codec.MAX_BYTES}


@pytest.mark.parametrize("existed", [False, True])
async def test_reply_after_the_short_timeout_still_tells_whether_the_task_was_created(
    client, mesh, line, monkeypatch, existed
):
    loop, repeat = asyncio.get_running_loop(), client._portal._run_on_loop

    async def let_the_first_call_finish():
        line.release()
        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.task("slow")))

    def repeat_later(*args):
        asyncio.run_coroutine_threadsafe(let_the_first_call_finish(), loop).result(30)
        return repeat(*args)

    if existed:
        await mesh.enqueue("pair", n=1, id="slow")
    monkeypatch.setattr(client._portal, "_run_on_loop", repeat_later)
    line.hold()
    task = await asyncio.to_thread(client.enqueue, "pair", n=1, id="slow")
    assert (task.created, await queued(mesh)) == (not existed, 1)
    assert (await asyncio.to_thread(client.enqueue, "pair", n=2, id="next")).created


@pytest.mark.parametrize("lost", ["reply", "request"])
async def test_enqueue_retried_after_a_broken_connection_creates_one_task(client, mesh, line, lost):
    (line.lose_reply_to if lost == "reply" else line.tear)(load_script("task_enqueue").digest)
    task = await asyncio.to_thread(client.enqueue, "pair", n=1)
    assert (line.cuts, task.created, await queued(mesh)) == (1, True, 1)


async def test_enqueue_after_a_keyboard_interrupt_does_not_read_the_reply_to_the_previous_call(
    client, mesh, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    def enqueue_twice():
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(ImpatientLink, "_read", interrupt)
            client.enqueue("other")
        client.enqueue("pair", n=1)

    await mesh.store.command("SET", mesh.keys.tasks("pair", "normal", 0), "not a stream")
    with pytest.raises(Exception, match="WRONGTYPE"):
        await asyncio.to_thread(enqueue_twice)


async def test_concurrent_enqueues_from_many_threads_each_create_the_right_task(client, mesh):
    def enqueue_all():
        with ThreadPoolExecutor(8) as pool:
            return list(pool.map(lambda n: client.enqueue("pair", n=n), range(100)))

    tasks = await asyncio.to_thread(enqueue_all)
    assert [(await mesh.task(task.id).record()).payload["n"] for task in tasks] == list(range(100))
    assert await queued(mesh) == 100


async def test_enqueue_raises_for_an_invalid_name_an_invalid_payload_or_a_closed_client(client, mesh):
    with pytest.raises(InvalidName):
        await asyncio.to_thread(client.enqueue, "no spaces")
    with pytest.raises(InvalidPayload):
        await asyncio.to_thread(client.enqueue, "pair", n=object())
    await asyncio.to_thread(client.close)
    with pytest.raises(ConfigError, match="not open"):
        await asyncio.to_thread(client.enqueue, "pair", n=1)
    assert await queued(mesh) == 0


async def test_timeout_error_raised_by_an_os_signal_handler_propagates_out_of_enqueue(client, monkeypatch):
    def alarm(*_):
        raise TimeoutError("alarm")

    await asyncio.to_thread(client.enqueue, "other")
    monkeypatch.setattr("streammesh.sync.portal.DIRECT_TIMEOUT_S", 60)
    monkeypatch.setattr(socket.socket, "recv_into", alarm)
    with pytest.raises(TimeoutError, match="alarm"):
        await asyncio.to_thread(client.enqueue, "pair", n=1)


async def test_enqueue_inside_an_except_block_still_retries_after_a_lost_reply(client, mesh, line):
    def enqueue_after_timeout():
        try:
            raise TimeoutError
        except TimeoutError:
            client.enqueue("pair", n=1)

    line.lose_reply_to(load_script("task_enqueue").digest)
    await asyncio.to_thread(enqueue_after_timeout)
    assert (line.cuts, await queued(mesh)) == (1, 1)


GEVENT_SOCKETS = """
import gevent.monkey; gevent.monkey.patch_all(thread=False, queue=False)
from concurrent.futures import ThreadPoolExecutor
from streammesh.sync import Mesh

with Mesh.connect(URL, namespace=SPACE) as mesh, ThreadPoolExecutor(1) as pool:
    mesh.enqueue("x")
    print(pool.submit(lambda: sum(mesh.enqueue("x").created for _ in range(50))).result())
"""


def test_threads_share_the_client_if_gevent_has_patched_sockets(script):
    pytest.importorskip("gevent")
    code, out, err = ended(script(GEVENT_SOCKETS))
    assert (code, out) == (0, "50\n"), err


def test_closing_the_client_stops_its_embedded_server(tmp_path):
    with sync.Mesh.connect(f"embedded://{tmp_path / 'data'}") as client:
        client.enqueue("pair", n=1)
    assert pid_of(Embedded(tmp_path / "data")) is None
