"""With unconfirmed=wait, nothing starts and no result is returned until the writes that led to it are on a replica."""

import asyncio
from contextlib import ExitStack, suppress

import pytest

from streammesh import Agent, Mesh
from streammesh.errors import ConfigError, InvalidURL, ResultTimeout, RunFailed, TaskCancelled, Unconfirmed
from streammesh.inspection.doctor.server_checks import examine_server
from streammesh.store.confirmations import Confirmations
from streammesh.store.connections import for_redis_py, redacted
from streammesh.store.pending_write import PendingWrite
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import at_work
from tests.support.topologies import ask

pytestmark = pytest.mark.quick_heartbeats

OPTIONS = "durability=replica&unconfirmed=wait"


class Chain:
    """A primary behind a floating address, and a replica that has its own replica, so that it too can confirm."""

    def __init__(self, primary, replica, line):
        self.primary, self.replica, self._line = primary, replica, line
        self.url = f"{line.url}?{OPTIONS}"

    def cut(self):
        # With a wrong password, the replica cannot connect again.
        ask(self.replica, "CONFIG", "SET", "masterauth", "wrong")
        ask(self.replica, "CLIENT", "KILL", "TYPE", "master")

    def heal(self):
        ask(self.replica, "CONFIG", "SET", "masterauth", "")

    def fail_over(self):
        ask(self.replica, "REPLICAOF", "NO", "ONE")
        self._line.redirect(self.replica.port)
        self.primary.kill()

    def demote(self):
        """Fail over without ending the old primary."""
        ask(self.replica, "REPLICAOF", "NO", "ONE")
        self._line.redirect(self.replica.port)
        ask(self.primary, "REPLICAOF", "127.0.0.1", self.replica.port)


@pytest.fixture
async def chain(tmp_path, monkeypatch):
    for module in ("store.confirmations", "agent.claiming.claimer", "agent.collaboration.feed_reader"):
        monkeypatch.setattr(f"streammesh.{module}.CONFIRM_TIMEOUT_S", 0.2)
    with ExitStack() as stack:
        servers = []
        for name in "abc":
            (tmp_path / name).mkdir()
            server = Server("valkey", tmp_path / name, {"appendonly": "no", "repl-diskless-sync": "no"})
            server.start()
            stack.callback(server.kill)
            if servers:
                ask(server, "REPLICAOF", "127.0.0.1", servers[-1].port)
                await eventually(lambda server=server: ask(server, "ROLE")[3] == "connected")
            servers.append(server)
        async with Line(servers[0].port) as line:
            yield Chain(*servers[:2], line)


@pytest.fixture
async def mesh(chain):
    async with Mesh.connect(chain.url, patience=60) as mesh:
        yield mesh


@pytest.fixture
async def plain(chain):
    """A client that does not wait."""
    async with Mesh.connect(chain.url.partition("?")[0], patience=60, durability="primary") as mesh:
        yield mesh


async def keeps_waiting(chain, mesh):
    """Return when the client has tried again several times to get a confirmation."""

    def tries():
        return int(ask(chain.primary, "INFO", "commandstats").partition("cmdstat_wait:calls=")[2].partition(",")[0])

    await eventually(lambda: mesh.store.confirmations.why_waiting(mesh.keys.prefix()))
    before = tries()
    await eventually(lambda: tries() > before + 6)


def mailer(chain, sent, cuts_at="", **options):
    """The replica is cut off while the mail ``cuts_at`` is being sent."""
    agent = Agent("mailer", gossip=False, **options)

    @agent.capability("send")
    async def send(mail: str) -> str:
        if mail == cuts_at and mail not in sent:
            chain.cut()
        sent.append(mail)
        return mail

    @agent.on("news")
    async def news(message):
        sent.append(message.payload["mail"])

    @agent.workflow("mailing")
    async def mailing(run):
        await run.step(send, "step")
        await run.step(send, "next step")
        await run.step(send, "once", at_most_once=True)
        await run.call(send, "task")
        return await run.step(send, "last")

    @agent.workflow("reminder")
    async def reminder(run):
        with suppress(TimeoutError):
            await run.signal("paid", timeout=3600)
        await run.step(send, run.id)

    return agent


@pytest.mark.parametrize(
    ("cuts_at", "ending"),
    [
        ("step", "heal"),
        ("step", "fail_over"),
        ("next step", "demote"),
        ("task", "heal"),
        ("task", "fail_over"),
        ("last", "demote"),
    ],
)
async def test_a_run_stops_at_an_unconfirmed_outcome_and_repeats_nothing(chain, mesh, cuts_at, ending, caplog):
    sent, mails = [], ["step", "next step", "once", "task", "last"]
    async with at_work(mesh, mailer(chain, sent, cuts_at)):
        result = asyncio.create_task((await mesh.start("mailing")).result(60))
        await eventually(lambda: cuts_at in sent)
        await keeps_waiting(chain, mesh)
        assert (sent[-1], result.done()) == (cuts_at, False)
        assert "0 of 1 replicas have the writes" in caplog.text
        getattr(chain, ending)()
        assert (await result, sent) == ("last", mails)
    assert "another attempt owns the task" not in caplog.text


@pytest.mark.parametrize("ending", ["heal", "fail_over"])
async def test_unconfirmed_work_starts_only_if_the_replica_gets_it(chain, mesh, plain, ending):
    agent = mailer(chain, sent := [])
    async with at_work(mesh, agent):
        for id in ("signal", "timer"):
            await mesh.start("reminder", id=id)
        await eventually(
            lambda: all(ask(chain.replica, "HGET", mesh.keys.run(id), "waits") for id in ("signal", "timer"))
        )
        chain.cut()
        await plain.enqueue("send", mail="task", id="task")
        await plain.run("signal").signal("paid")
        ask(chain.primary, "ZADD", mesh.keys.due(), 0, "run timer timer.0")
        ask(chain.primary, "HSET", mesh.keys.run("timer"), "open timer.0", "timer 0")
        await plain.schedule("yearly", task="send", cron="0 0 1 1 *", input={"mail": "schedule"})
        await plain.schedules.run_now("yearly", "ada")
        await plain.send("mailer", "news", {"mail": "message"})
        await plain.broadcast("news", {"mail": "broadcast"})
        await eventually(lambda: ask(chain.primary, "HGET", mesh.keys.task("task"), "state") == "running")
        await keeps_waiting(chain, mesh)
        assert sent == []
        getattr(chain, ending)()
        await mesh.call("send", mail="later")
        expected = ["broadcast", "later", "message", "schedule", "signal", "task", "timer"]
        await eventually(lambda: sorted(sent) == (expected if ending == "heal" else ["later"]))


async def test_a_task_that_is_cancelled_while_its_claim_waits_never_starts(chain, mesh, plain):
    async with at_work(mesh, agent := mailer(chain, sent := [])):
        chain.cut()
        task = await plain.enqueue("send", mail="task")
        tasks = agent.serving.parts.tasks
        # A claim that has to wait gives up its slot.
        await eventually(lambda: tasks.settler.held and not tasks.slots.running)
        await task.cancel()
        chain.heal()
        with pytest.raises(TaskCancelled):
            await task.result(60)
        assert sent == []


async def test_a_waiting_agent_starts_and_drains_without_losing_its_finished_steps(chain, mesh, plain):
    sent = []
    async with at_work(mesh, agent := mailer(chain, sent, "step", grace=0.1)):
        run = await mesh.start("mailing")
        await eventually(lambda: sent)
        task = await plain.enqueue("send", mail="other")
        await eventually(lambda: agent.serving.parts.tasks.settler.held)
        await keeps_waiting(chain, mesh)
        await mesh.registry.drain("mailer")
        await eventually(lambda: not ask(chain.primary, "ZCARD", mesh.keys.agents))
    assert ((await task.record()).state, (await run.head()).state) == ("queued", "queued")
    agent = mailer(chain, sent)
    agent.cron("0 0 1 1 *")(agent.capability("yearly")(lambda: None))
    async with at_work(mesh, agent):
        assert sent == ["step"]
        chain.heal()
        await run.result(60), await task.result(60)
    assert len(sent) == len({*sent}) == 6


@pytest.mark.realtime
async def test_a_waiting_agent_keeps_its_lease(chain, mesh, plain, monkeypatch, caplog):
    monkeypatch.setattr("streammesh.agent.liveness.heartbeat.MAX_STALLED_LEASES", 2)
    async with at_work(mesh, mailer(chain, sent := [], "step", lease=2)):
        run = await mesh.start("mailing")
        await eventually(lambda: sent)
        task = await plain.enqueue("send", mail="other")
        await asyncio.sleep(5)
        for record in (await run.head(), await task.record()):
            assert (record.state, record.fields["attempt"]) == ("running", "1")
        assert "stopping heartbeats" not in caplog.text
        chain.heal()
        await run.result(60)


@pytest.mark.realtime
async def test_a_waiting_group_member_keeps_its_message(chain, mesh, plain):
    async def member():
        async with mesh.subscribe("orders", group="billing", lease=1.5) as messages:
            members.append(messages)
            async for message in messages:
                deliveries.append(message.delivery)

    members, deliveries = [], []
    both = asyncio.gather(member(), member())
    await eventually(lambda: len(members) == 2)
    chain.cut()
    await plain.publish("orders", {})
    await asyncio.sleep(3)
    assert (deliveries, ask(chain.primary, "XPENDING", mesh.keys.topic("orders"), "billing", "-", "+", 1)[0][3]) == (
        [],
        1,
    )
    chain.heal()
    await eventually(lambda: deliveries)
    for messages in members:
        messages.stop()
    await both
    assert deliveries == [1]


async def test_work_finishes_if_every_confirmation_is_late(chain, monkeypatch):
    async def late(*args):
        return (await confirm(*args))[0], False

    confirm = Confirmations.confirm
    monkeypatch.setattr(Confirmations, "confirm", late)
    monkeypatch.setattr("streammesh.agent.claiming.claimer.CONFIRM_TIMEOUT_S", 60)
    async with Mesh.connect(chain.url, shards=3) as mesh, at_work(mesh, mailer(chain, [], slots=1)):
        tasks = await mesh.enqueue_many("send", [{"mail": str(number)} for number in range(9)])
        assert [await task.result(30) for task in tasks] == [*map(str, range(9))]
        assert await (await mesh.auction("send", mail="award", confirm=30)).result(30) == "award"


async def test_a_stored_result_waits_even_on_a_full_server(chain, mesh, plain):
    async with at_work(plain, mailer(chain, [], "task")):
        await plain.call("send", mail="task", id="task")
    ask(chain.primary, "CONFIG", "SET", "maxmemory", "1")
    result = asyncio.create_task(mesh.task("task").result(60))
    await keeps_waiting(chain, mesh)
    with pytest.raises(ResultTimeout, match="Results wait while durability=replica is not reached"):
        await mesh.task("task").result(0)
    assert not result.done()
    chain.heal()
    assert await result == "task"


async def test_a_call_waits_for_its_patience_and_is_repeated_on_the_new_primary(chain, mesh):
    async with Mesh.connect(chain.url, patience=0.1) as impatient:
        chain.cut()
        for options in ({}, {"unique": "one"}):
            with pytest.raises(Unconfirmed):
                await impatient.enqueue("send", **options)
    call = asyncio.create_task(mesh.enqueue("send", id="kept"))
    await keeps_waiting(chain, mesh)
    chain.fail_over()
    assert (await call).confirmed == "replica"
    assert ask(chain.replica, "KEYS", mesh.keys.task("*")) == [mesh.keys.task("kept")]


async def test_the_retry_of_a_run_waits_and_is_repeated_on_the_new_primary(chain, mesh):
    agent, errors = Agent("mailer", gossip=False), [OSError("no route")]

    def send() -> str:
        if errors:
            raise errors.pop()
        return "sent"

    @agent.workflow("mailing")
    async def mailing(run):
        return await run.step(send)

    async with at_work(mesh, agent):
        with pytest.raises(RunFailed):
            await (run := await mesh.start("mailing")).result(60)
    chain.cut()
    retry = asyncio.create_task(run.retry())
    await eventually(lambda: retry.done() or mesh.store.confirmations.why_waiting(mesh.keys.prefix()))
    assert not retry.done()
    chain.fail_over()
    await retry
    async with at_work(mesh, agent):
        assert await run.result(60) == "sent"


async def test_a_confirmation_from_the_new_primary_does_not_count(chain, mesh):
    link, confirmations = mesh.store.link("test"), mesh.store.confirmations
    chain.cut()
    await link.call("SET", "lost", "")
    before, during = (PendingWrite(confirmations, mesh.keys.prefix(), link, confirmations.default) for _ in range(2))
    chain.fail_over()
    await mesh.enqueue("send")
    await link.close()
    assert (await during.wait(), await before.wait()) == (False, False)


async def test_a_read_returns_no_outcome_that_the_new_primary_lacks(chain, mesh, plain):
    await mesh.enqueue("send", id="task")
    chain.cut()
    await plain.task("task").cancel()
    command = "HGET", mesh.keys.task("task"), "state"
    read = asyncio.create_task(mesh.store.read_outcome(mesh.keys.prefix(), command, "cancelled".__eq__))
    await keeps_waiting(chain, mesh)
    chain.fail_over()
    assert await read == "queued"


async def test_without_the_option_agents_continue_and_doctor_names_the_risk(chain, mesh):
    async def finding(client, name):
        return next(found for found in await examine_server(client.store, brief=True) if found.subject == name)

    async with Mesh.connect(chain.url.removesuffix("&unconfirmed=wait")) as eager:
        assert "a failover can repeat finished work" in (await finding(eager, "failover")).text
        assert (await finding(mesh, "failover")).verdict == "ok"
        await mesh.start("mailing", id="run")
        async with at_work(eager, mailer(chain, [], "step")):
            assert await eager.run("run").result(60) == "last"
    assert "no work starts" in (await finding(mesh, "replicas")).text


async def test_the_option_is_checked_and_kept_from_redis_py():
    with pytest.raises(InvalidURL, match="write unconfirmed=wait"):
        await Mesh.connect("redis://127.0.0.1:1?durability=replica&unconfirmed=yes").open()
    with pytest.raises(ConfigError, match="no durability level to wait for"):
        await Mesh.connect("redis://127.0.0.1:1?unconfirmed=wait").open()
    assert for_redis_py(f"redis://host?{OPTIONS}&db=2") == "redis://host?db=2"
    assert for_redis_py(f"redis://host?{OPTIONS}&password=x?&db=2") == "redis://host?password=x?&db=2"
    assert redacted(f"redis://host?{OPTIONS}&password=x") == f"redis://host?{OPTIONS}&password=***"
