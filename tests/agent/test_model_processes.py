"""The start and the exit of an agent that owns a model."""

import asyncio
import os
import signal
import subprocess
import sys

import pytest

from streammesh import Agent, Message
from tests.conftest import ended
from tests.support.eventually import eventually, eventually_sync
from tests.support.serving import serving

PROGRAM = """
import asyncio, hashlib, signal, threading, time
from collections.abc import AsyncIterator
from streammesh import Agent, Mesh
from streammesh.handlers import lifespan_scope
from streammesh.runtime import forced_exit

lifespan_scope.SLOW_STARTUP_S = 0.1
agent = Agent("gpu", grace=0)

class Model: ...

@agent.lifespan
async def load(mesh: Mesh) -> AsyncIterator[Model]:
    await mesh.enqueue("infer")
    {load}
    try:
        yield Model()
    finally:
        print("closed", flush=True)

async def embedded():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        await agent.serve(mesh)

@agent.capability("infer")
{handler}

{main}
"""
RUN = "agent.run(URL, namespace=SPACE)"


def test_the_watchdogs_spare_a_lifespan_but_not_a_handler(script):
    timer = "print(signal.getitimer(signal.ITIMER_VIRTUAL)[0] > 0, flush=True)"
    handler = f"async def infer(): {timer}; threading.Event().wait()"
    main = f"forced_exit.loop_timeout = lambda lease: 2\n{RUN}"
    code, out, err = ended(script(PROGRAM.format(load=f"time.sleep(4); {timer}", handler=handler, main=main)))
    assert (code, out.split()) == (70, ["False", "True"]), err


def test_a_lifespan_in_a_c_call_is_logged_and_stopped_by_sigterm(script):
    load = "print(flush=True); hashlib.pbkdf2_hmac('sha512', b'', b'', 2**30)"
    main = f"forced_exit.UNRESPONSIVE_S = 0.1\n{RUN}"
    program = script(PROGRAM.format(load=load, handler="def infer(): ...", main=main))
    program.stdout.readline()
    assert any("its lifespan load has been opening" in line for line in program.stderr)
    program.terminate()
    code, _, err = ended(program)
    assert code == 143, err


@pytest.mark.parametrize("main", [RUN, "asyncio.run(embedded())"], ids=["own process", "embedded"])
def test_the_exit_does_not_close_a_resource_under_a_thread(script, main):
    handler = "def infer(model: Model): agent.stop(); threading.Event().wait()"
    main = f"import logging; logging.basicConfig()\n{main}"
    code, out, err = ended(script(PROGRAM.format(load="", handler=handler, main=main)))
    assert (code, out) == (0, ""), err
    assert "lifespan load stays open" in err


async def test_an_agent_receives_the_broadcasts_from_the_time_of_its_load(mesh):
    agent, loading, loaded, heard = Agent("gpu"), asyncio.Event(), asyncio.Event(), []

    @agent.lifespan
    async def load():
        loading.set()
        await loaded.wait()
        yield

    @agent.on("reload")
    async def reload(message: Message):
        heard.append(message.payload)

    await mesh.broadcast("reload", "before")
    async with serving(mesh, agent):
        await loading.wait()
        await mesh.broadcast("reload", "during")
        loaded.set()
        await eventually(lambda: heard)
    assert heard == ["during"]


INDEXED = """
import os, pathlib
from streammesh import Agent

agent, index = Agent("gpu"), os.environ["STREAMMESH_PROCESS_INDEX"]
agent.capability("infer")(lambda: None)

@agent.lifespan
async def load():
    pathlib.Path(f"gpu{index}.{os.getpid()}").touch()
    yield
"""


def test_a_restarted_process_keeps_its_index(url, namespace, tmp_path):
    def devices():
        return sorted(path.stem for path in tmp_path.glob("gpu*"))

    (tmp_path / "app.py").write_text(INDEXED)
    words = ["--url", url, "-N", namespace, "agent", "--app", "app:agent", "--processes", "2"]
    with subprocess.Popen([sys.executable, "-m", "streammesh", *words], cwd=tmp_path) as supervisor:
        eventually_sync(lambda: devices() == ["gpu0", "gpu1"])
        os.kill(int(next(tmp_path.glob("gpu1.*")).suffix[1:]), signal.SIGKILL)
        eventually_sync(lambda: devices() == ["gpu0", "gpu1", "gpu1"])
        supervisor.terminate()
