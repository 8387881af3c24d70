"""An accepted signal is read, by its run or the next one, or else it is reported."""

import asyncio
import random
from contextlib import suppress

import pytest

from streammesh import Agent, Mesh, Run, idempotency_key
from streammesh.errors import UpdateFailed
from streammesh.testing import assert_replays, run_until_idle, working
from tests.support.backups import back_up
from tests.support.data_scan import places_with
from tests.support.driven_archive import Archive
from tests.support.eventually import eventually
from tests.support.seeds import SEED

LARGE = 1_200_000


class Sessions:
    """Its runs collect events until they are idle, and then wait in a task until `may_save` is set."""

    def __init__(self, mesh, **options):
        self.mesh, self.agent, self.saved, self.may_save = mesh, Agent("chat"), [], asyncio.Event()
        self.agent.limit("one", concurrency=1)

        @self.agent.capability("save")
        async def save(events: list) -> str:
            self.saved.append(events)
            await self.may_save.wait()
            return idempotency_key()

        @self.agent.workflow("session", **options)
        async def session(run: Run, shape: str = "idle", text: str = "") -> list:
            events = [await run.signal("event")]
            with suppress(TimeoutError):
                while shape != "first wins":
                    events.append(await run.signal("event", timeout=0.01))
            if shape == "streams":
                run.emit(f"saving {events}")
            key = await run.call("save", events=events)
            if shape in ("streams", "answers"):
                run.emit(f"saved {events}")
            if shape == "cool-down":
                await run.sleep(0.01)
            if shape == "fails":
                raise OSError("full")
            return [events, text, key]

    def send(self, event, id="ada", on_conflict="again", **fields):
        return self.mesh.start("session", id=id, on_conflict=on_conflict, signals=[("event", event)], **fields)

    async def until_ended(self):
        async def none_is_open():
            return not await self.mesh.runs("open")

        self.may_save.set()
        await eventually(none_is_open)


async def reports(mesh, id, kind="run.signals_unread"):
    entries = await mesh.store.command("XRANGE", mesh.keys.events(mesh.keys.shard_of(id)), "-", "+")
    return [fields[fields.index("msg") + 1] for _, fields in entries if kind in fields]


@pytest.mark.sharded
@pytest.mark.parametrize("size", [1, 20_000, LARGE])
async def test_late_events_start_the_next_run_and_a_waiter_gets_its_own_result(mesh, size):
    sessions, text = Sessions(mesh), "x" * size
    async with working(mesh, sessions.agent):
        run = await sessions.send("first", text=text)
        waiting = asyncio.create_task(run.result(30))
        await eventually(lambda: sessions.saved)
        await eventually(lambda: mesh.store.command("HGET", mesh.keys.run("ada"), "waiters"))
        for event in (text, {"at": "now"}):
            await sessions.send(event, text=text, headers={"tenant": "acme"})
        sessions.may_save.set()
        assert (await waiting)[:2] == [["first"], text]
        assert (await run.result(30))[:2] == [[text, {"at": "now"}], text]
    assert ((await run.head()).headers, await reports(mesh, "ada")) == ({"tenant": "acme"}, [])
    assert_replays(sessions.agent, await run.history())


@pytest.mark.parametrize(("shape", "words"), [("streams", ["saving", "saved"]), ("answers", ["saved"])])
async def test_each_reader_gets_all_chunks_of_its_own_run(mesh, shape, words):
    async def read(after=""):
        return [chunk async for chunk in run.stream(after)]

    sessions = Sessions(mesh)
    async with working(mesh, sessions.agent):
        run = await sessions.send(0, shape=shape)
        reading = asyncio.create_task(read())
        await eventually(lambda: sessions.saved)
        await eventually(lambda: mesh.store.command("HGET", mesh.keys.run("ada"), "waiters"))
        await sessions.send(1, shape=shape)
        await sessions.until_ended()
    first, second = await reading, await read()
    assert [chunk.value for chunk in first + second] == [f"{word} [{event}]" for event in (0, 1) for word in words]
    assert await read(first[0].cursor) == first[1:]


@pytest.mark.sharded
@pytest.mark.parametrize("options", [{}, {"retention": 0.001}], ids=["kept", "expires at once"])
async def test_busy_sessions_handle_every_event_once_and_in_order(mesh, options):
    sessions, dice = Sessions(mesh, **options), random.Random(SEED)

    async def user(id):
        for number in range(25):
            await sessions.send([id, number], id)
            await asyncio.sleep(dice.uniform(0, 0.06))

    sessions.may_save.set()
    async with working(mesh, sessions.agent):
        await asyncio.gather(*map(user, "abcdef"))
        await sessions.until_ended()
    for id in "abcdef":
        assert [number for events in sessions.saved for owner, number in events if owner == id] == [*range(25)]


@pytest.mark.parametrize("shape", ["first wins", "cool-down", "fails", "attach", "cancel", "terminate"])
async def test_any_other_unread_signal_is_reported_and_starts_nothing(mesh, shape, caplog):
    sessions = Sessions(mesh)
    run = await sessions.send(0, shape=shape)
    if shape == "attach":
        # An earlier signal with the policy does not lend it to a later one.
        await sessions.send(0, shape=shape)
    async with working(mesh, sessions.agent):
        await eventually(lambda: sessions.saved)
        await sessions.send(1, on_conflict="attach" if shape == "attach" else "again", shape=shape)
        if shape in ("cancel", "terminate"):
            await getattr(run, shape)()
        await sessions.until_ended()
    assert (len(sessions.saved), await reports(mesh, "ada")) == (1, ['ended with unread signals: 1 of "event"'])
    assert ("run=ada ended with unread signals" in caplog.text) == (shape != "terminate")


async def test_a_signal_that_arrives_during_the_last_commit_passes_on_once(mesh, monkeypatch):
    sessions, starts = Sessions(mesh), []

    async def run(name, keys, args, *rest, run=mesh.store.run, **options):
        if name == "run_start":
            starts.append((name, keys, args))
        elif name == "run_commit" and " succeeded " in args[2] and len(starts) == 1:
            await sessions.send(1)
        return await run(name, keys, args, *rest, **options)

    monkeypatch.setattr(mesh.store, "run", run)
    await sessions.send(0)
    async with working(mesh, sessions.agent):
        await sessions.until_ended()
        # The sender repeats its call, as after a lost reply.
        await run(*starts[1])
        await sessions.until_ended()
    assert sessions.saved == [[0], [1]]


async def test_the_next_run_joins_the_back_of_its_limit(mesh):
    sessions = Sessions(mesh, limits=["one"])
    async with working(mesh, sessions.agent):
        await sessions.send("first")
        await eventually(lambda: sessions.saved)
        await sessions.send("late")
        await sessions.send("other", "bob")
        await sessions.until_ended()
    assert sessions.saved == [["first"], ["other"], ["late"]]


async def test_the_next_run_keeps_its_keys_after_lost_writes(mesh, url):
    sessions, results = Sessions(mesh), []
    sessions.may_save.set()
    await mesh.pause("save")
    run = await sessions.send(0)
    await run_until_idle(mesh, sessions.agent)
    await sessions.send(1)
    await mesh.resume("save")
    restore = back_up(url)
    for _ in range(2):
        restore()
        await run_until_idle(mesh, sessions.agent)
        results.append(await run.result(0))
    assert (results[0][0], results[0]) == ([1], results[1])


@pytest.mark.parametrize("erased", ["while the signal waits", "after both runs"])
async def test_both_runs_are_archived_and_erased(url, namespace, directory_url, monkeypatch, erased):
    monkeypatch.setattr("streammesh.erasure.erasure.NOTICE_S", 0)
    async with Mesh.connect(url, namespace=namespace, storage=directory_url) as mesh:
        sessions, archive = Sessions(mesh), Archive(mesh, mesh.store.external, lease=30)
        await archive.write()
        async with working(mesh, sessions.agent):
            for event in ("secret-first", "secret-late"):
                await sessions.send(event, text="secret" + "x" * LARGE, headers={"customer": "7"})
                await eventually(lambda: sessions.saved)
            if erased == "after both runs":
                await sessions.until_ended()

                async def has_both():
                    await archive.write()
                    return len([found async for found in mesh.store.external.list("runs")]) == 2

                await eventually(has_both)
            await mesh.erase(header={"customer": "7"})
        assert [*await places_with("secret", mesh)] == []


def wallet(charges, may_end):
    agent = Agent("billing")

    @agent.capability("charge")
    async def charge() -> None:
        charges.append(idempotency_key())
        await may_end.wait()

    @agent.workflow("wallet")
    async def wallet(run: Run, waits: bool, ends: bool, balance: int = 0) -> None:
        @run.update("top-up")
        async def top_up() -> int:
            nonlocal balance
            await run.call("charge")
            return (balance := balance + 5)

        run.update("deadlock")(run.updates_done)
        await run.signal("new month")
        if waits:
            await run.updates_done()
        if not ends:
            run.continue_as_new(waits=waits, ends=ends, balance=balance)

    return agent


@pytest.mark.parametrize("ends", [False, True])
async def test_updates_done_waits_for_running_and_queued_updates(mesh, ends):
    async def has_all_updates():
        return sum(name.startswith("update ") for name in (await run.head()).fields) == 3

    async with working(mesh, agent := wallet(charges := [], may_end := asyncio.Event())):
        run = await mesh.start("wallet", waits=True, ends=ends)
        with pytest.raises(UpdateFailed, match="would wait forever"):
            await run.update("deadlock")
        answers = asyncio.gather(*(run.update("top-up") for _ in range(3)))
        await eventually(has_all_updates)
        await run.signal("new month")
        may_end.set()
        assert (sorted(await answers), len(charges)) == ([5, 10, 15], 3)
        assert await (run.result(30) if ends else run.update("top-up")) == (None if ends else 20)
    assert await reports(mesh, run.id, "run.update_interrupted") == []
    assert_replays(agent, await run.history())


async def test_an_interrupted_update_is_reported(mesh, caplog):
    async with working(mesh, wallet(charges := [], asyncio.Event())):
        run = await mesh.start("wallet", waits=False, ends=True)
        answer = asyncio.create_task(run.update("top-up"))
        await eventually(lambda: charges)
        await run.signal("new month")
        with pytest.raises(UpdateFailed):
            await answer
        (report,) = await reports(mesh, run.id, "run.update_interrupted")
        await eventually(lambda: "top-up" in report and report in caplog.text)
