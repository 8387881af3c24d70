"""Open runs of 0.7 finish, whichever command got the text of an error. Workflow code saw other texts there."""

import asyncio
import json
import subprocess
import sys
from dataclasses import dataclass

import pytest

from streammesh import Agent, Mesh, Run, solve
from streammesh.errors import InvalidName, MeshError
from streammesh.runs.replay import replay
from streammesh.testing import run_until_idle, working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

agent = Agent("desk", gossip=False)


@dataclass
class Note:
    text: str


@agent.capability("echo")
def echo(text: str) -> str:
    return text


def read_note(note: Note) -> str:
    return note.text


def fail() -> None:
    raise ValueError("sold out")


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
    "auction": lambda run, text: run.auction("echo", text=text, bidders=[], window=0.01),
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


async def serve(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        await asyncio.Event().wait()


@pytest.mark.full
async def test_runs_of_a_killed_agent_of_0_7_finish_without_repeating_a_command(mesh, url, tmp_path):
    async def all_wait_for_the_signal():
        heads = [await run.head() for run in runs]
        return {(head.state, head.fields.get("waits")) for head in heads} == {("parked", json.dumps(["go"]))}

    runs = [await mesh.start("report", id=id) for id in (*USES, *OUTCOMES)]
    command, env = release_python(__file__, url, mesh.namespace), unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(command, env=env) as old:
        try:
            await eventually(all_wait_for_the_signal, 120)
        finally:
            old.kill()
    await mesh.registry.evict((await mesh.agents())[0].id)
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
        else:
            assert (before != after, after, versioned) == (True, str(raised.value), ["echo"])


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import test_error_texts

    asyncio.run(test_error_texts.serve(*sys.argv[1:]))
