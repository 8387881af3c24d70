"""Open runs of 0.7 finish, whichever command got the text of an error. Workflow code saw other texts there."""

import asyncio
import subprocess
import sys
from dataclasses import dataclass

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, __version__, idempotency_key, solve
from streammesh.errors import InvalidName, MeshError
from streammesh.runs.replay import replay
from streammesh.testing import run_until_idle, working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

agent = Agent("desk", gossip=False)


@dataclass
class Note:
    text: str


@dataclass
class Problem:
    error: Exception


@agent.capability("echo")
def echo(text: str) -> str:
    return text


def read_note(note: Note) -> str:
    return note.text


def fail() -> None:
    raise ValueError("sold out")


@agent.capability("peek", retries=0)
async def peek(ctx: TaskContext) -> None:
    """Fails with an error that holds a command, which now names the mesh."""
    await ctx.mesh.inbox.question("command")


@agent.workflow("forward")
async def forward(run: Run, text: str) -> str:
    return text


@agent.on("repeat")
async def repeat(message) -> str:
    return message.payload


@agent.on("think")
async def think(message) -> None: ...


@agent.on("crash")
async def crash(message) -> None:
    fail()


@agent.votes()
async def first_option(ballot) -> str:
    return ballot.options[0]


async def compensate(run: Run, text: str) -> None:
    try:
        async with run.saga() as saga:
            saga.undo(echo, text=text)
            fail()
    except ValueError:
        pass


async def break_compensation(run: Run) -> None:
    async with run.saga() as saga:
        saga.undo(run.step, fail)
        fail()


USES = {
    "step": lambda run, text: run.step(echo, text),
    "once": lambda run, text: run.step(echo, text, at_most_once=True),
    "typed": lambda run, text: run.step(read_note, Note(text)),
    "task": lambda run, text: run.call(echo, text=text),
    "child": lambda run, text: run.child(forward, text=text),
    "auction": lambda run, text: run.auction("echo", text=text, bidders=[], fallback="queue", window=0.01),
    "vote": lambda run, text: run.vote(text, ["yes", "no"], roles=["desk"]),
    "collect": lambda run, text: run.collect("repeat", text, roles=["desk"]),
    "ask": lambda run, text: asyncio.gather(run.ask(text, timeout=0.01), return_exceptions=True),
    "redis": lambda run, text: run.redis(("SET", run.key("error"), text)),
    "saga": compensate,
}
#: A correct program meets these errors, so they keep their text.
OUTCOMES = {
    "timeout": lambda run: run.ask("Approve?", timeout=0.01),
    "processes": lambda run: run.collect("crash", at_least=1),
    "roles": lambda run: run.collect("crash", roles=["desk"], at_least=1),
    "command": lambda run: run.call("peek"),
    "compensation": break_compensation,
    "ideas": lambda run: solve(run, "hunger", brainstorm="think"),
}


@agent.workflow("report")
async def report(run: Run) -> list[str]:
    try:
        await (OUTCOMES[run.id](run) if run.id in OUTCOMES else run.call("Not A Name"))
    except (MeshError, TimeoutError, ExceptionGroup) as error:
        text = str(error)
    await USES.get(run.id, USES["task"])(run, text)
    before = await run.step(echo, text)
    await run.signal("go")
    return [before, await run.call(echo, text=text)]


def refund(error: Exception) -> str:
    return idempotency_key()


def read_problem(problem: Problem) -> None: ...


@agent.capability("ship", retries=0)
def ship() -> None:
    if __version__ == "0.7.0":
        fail()


@agent.workflow("order")
async def order(run: Run, cause: str) -> str:
    """Passes the error itself to steps, which succeed after the failure that ends the run."""
    [shipped] = await asyncio.gather(run.call(ship), return_exceptions=True)
    try:
        await (OUTCOMES[cause](run) if cause in OUTCOMES else run.call("Not A Name"))
    except (MeshError, TimeoutError, ExceptionGroup) as error:
        key = await run.step(refund, error)
        await run.step(read_problem, Problem(error))
    if shipped:
        raise shipped
    return key


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        await asyncio.Event().wait()


async def work_on_0_7(mesh, tmp_path, runs, state):
    """Let an agent of 0.7 work until the runs have ended or wait for their signal, and kill it."""

    async def all_arrived():
        heads = [await run.head() for run in runs]
        return all(
            head.state == state and (state != "parked" or head.fields.get("waits") == '["go"]') for head in heads
        )

    command, env = release_python(__file__, mesh.url, mesh.namespace), unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(command, env=env) as old:
        try:
            await eventually(all_arrived, 120)
        finally:
            old.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)


@pytest.mark.costly
@pytest.mark.full
async def test_a_retry_repeats_no_step_that_took_an_error_on_0_7(mesh, tmp_path):
    async def refunds(run):
        return [record["result"] for record in await run.history() if record.get("name") == "refund"]

    runs = [await mesh.start("order", id=cause, cause=cause) for cause in ("invalid", "timeout", "processes", "roles")]
    await work_on_0_7(mesh, tmp_path, runs, "failed")
    keys = [await refunds(run) for run in runs]
    for run in runs:
        assert replay(agent.workflows["order"], await run.history(), id=run.id, keys=mesh.keys).ended == "failed"
        await run.retry()
    await run_until_idle(mesh, agent, timeout=60)
    invalid, *others = runs
    assert [[await run.result(0)] for run in others] == keys[1:]
    assert ((await invalid.head()).state, await refunds(invalid)) == ("stuck", keys[0])


@pytest.mark.costly
@pytest.mark.full
async def test_runs_of_a_killed_agent_of_0_7_finish_without_repeating_a_command(mesh, tmp_path):
    runs = [await mesh.start("report", id=id) for id in (*USES, *OUTCOMES)]
    await work_on_0_7(mesh, tmp_path, runs, "parked")
    with pytest.raises(InvalidName) as raised:
        await mesh.enqueue("Not A Name")
    for run in runs:
        assert replay(agent.workflows["report"], await run.history(), id=run.id, keys=mesh.keys).asks == ()
        await run.signal("go")
    await run_until_idle(mesh, agent, timeout=60)
    for run in runs:
        before, after = await run.result(0)
        versioned = [record["name"] for record in await run.history() if "wording" in record]
        if run.id in OUTCOMES:
            assert (after, versioned) == (before, [])
            assert run.id != "command" or before.endswith("see streammesh run explain command")
        else:
            assert (before != after, after, versioned) == (True, str(raised.value), ["echo"])


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import test_error_texts

    asyncio.run(test_error_texts.serve(*sys.argv[1:]))
