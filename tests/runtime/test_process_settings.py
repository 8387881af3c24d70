"""An agent keeps working when the application changes process-wide settings or uses its own event loops."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable

import pytest

from streammesh import Agent, Mesh, TaskContext, errors
from tests.conftest import PATIENCE, ended


@pytest.mark.full
def test_agent_works_if_the_application_ignores_os_signals_and_sets_a_default_socket_timeout(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script(
        """
import asyncio, os, signal, socket, sys, threading
from streammesh import Agent
from streammesh.errors import TaskDead
from streammesh.sync import Mesh
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
socket.setdefaulttimeout(2)
agent = Agent("odd", slots=1)
@agent.capability("die", isolation="process")
def die() -> None: os._exit(7)
@agent.capability("live", isolation="process")
def live() -> str: return "fine"
@agent.capability("take")
async def take() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    while signal.getsignal(signal.SIGTERM) == signal.SIG_IGN:
        await asyncio.sleep(0.01)
    os.kill(os.getpid(), signal.SIGTERM)
def ask() -> None:
    with Mesh.connect(URL, namespace=SPACE) as mesh:
        try: mesh.call("die", timeout=30)
        except TaskDead as error: print(error)
        print(mesh.call("live", timeout=30))
        mesh.enqueue("take")
if __name__ == "__main__":
    threading.Thread(target=ask).start()
    sys.exit(agent.run(URL, namespace=SPACE))
"""
    )
    code, out, err = ended(program)
    assert code == 143, err
    assert "the application ignores SIGCHLD" in out
    assert out.endswith("fine\n")
    assert "took over SIGTERM" in err


def test_agent_exits_although_a_batch_handler_ignores_cancellation(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script(
        """
import asyncio, os, signal, sys, threading
from streammesh import Agent
from streammesh.sync import Mesh
agent = Agent("stubborn", grace=0.5)
@agent.batch("embed", size=1)
async def embed(texts: list[dict]) -> list:
    os.kill(os.getpid(), signal.SIGTERM)
    while True:
        try: await asyncio.sleep(0.1)
        except: pass
def ask() -> None:
    with Mesh.connect(URL, namespace=SPACE) as mesh: mesh.enqueue("embed", text="a")
if __name__ == "__main__":
    threading.Thread(target=ask).start()
    sys.exit(agent.run(URL, namespace=SPACE))
"""
    )
    code, _, err = ended(program)
    assert code == 143, err


@pytest.mark.full
def test_agent_exits_with_an_error_when_file_descriptors_run_out(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    """It could connect to nothing, and would keep what it has claimed."""
    program = script(
        """
import resource, sys, threading
from streammesh import Agent
from streammesh.sync import Mesh
agent = Agent("leaky", grace=0.5)
kept = []
@agent.capability("scrape")
def scrape() -> None:
    while True: kept.append(open("/dev/null"))
def ask() -> None:
    with Mesh.connect(URL, namespace=SPACE) as mesh: mesh.enqueue("scrape")
if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
    threading.Thread(target=ask).start()
    sys.exit(agent.run(URL, namespace=SPACE))
"""
    )
    code, _, err = ended(program)
    assert code == 70, err
    assert "has run out of file descriptors or threads (ulimit -n, -u)" in err


def test_system_exit_in_a_lifespan_sets_the_process_exit_code(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    """Also where a thread is left, for which Python would wait."""
    program = script(
        """
import sys, threading, time
from collections.abc import AsyncIterator
from streammesh import Agent
agent = Agent("server", grace=2)
agent.capability("serve")(lambda: 1)
class Db: ...
@agent.lifespan
async def db() -> AsyncIterator[Db]:
    threading.Thread(target=time.sleep, args=(600,)).start()
    sys.exit(7)
    yield Db()
if __name__ == "__main__":
    sys.exit(agent.run(URL, namespace=SPACE))
"""
    )
    code, _, err = ended(program)
    assert code == 7, err


def test_a_handler_cannot_take_over_the_signals_that_drain_the_agent(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    """Not even for a moment: a signal that comes then would be lost."""
    program = script(
        """
import asyncio, os, signal, sys, threading
from streammesh import Agent
from streammesh.sync import Mesh
agent = Agent("server", grace=2)
@agent.capability("serve")
async def serve() -> None:
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, print, "mine")
    print(loop.remove_signal_handler(signal.SIGTERM))
    os.kill(os.getpid(), signal.SIGTERM)
def ask() -> None:
    with Mesh.connect(URL, namespace=SPACE) as mesh: mesh.enqueue("serve")
if __name__ == "__main__":
    threading.Thread(target=ask).start()
    sys.exit(agent.run(URL, namespace=SPACE))
"""
    )
    code, out, err = ended(program)
    assert code == 143, err
    assert out == "False\n"
    assert "wants to handle SIGTERM" in err


@pytest.mark.costly
@pytest.mark.parametrize("isolation", ["thread", "process"])
@pytest.mark.full
def test_signal_to_a_just_forked_child_does_not_stop_the_agent(
    script: Callable[..., subprocess.Popen[str]], isolation: str
) -> None:
    """As `multiprocessing.Pool` does at its end."""
    program = script(
        """
import os, signal, sys, threading, time
from streammesh import Agent
from streammesh.sync import Mesh
agent = Agent("forks", grace=2)
@agent.capability("fork", isolation="ISOLATION", timeout=30)
def fork() -> list:
    ends = set()
    for _ in range(200):
        child = os.fork()
        if child == 0:
            time.sleep(60)
            os._exit(1)
        os.kill(child, signal.SIGTERM)
        ends.add(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return [*ends]
def ask() -> None:
    with Mesh.connect(URL, namespace=SPACE) as mesh: print(mesh.call("fork", timeout=60), mesh.call("fork", timeout=60))
    os.kill(os.getpid(), signal.SIGTERM)
if __name__ == "__main__":
    threading.Thread(target=ask).start()
    sys.exit(agent.run(URL, namespace=SPACE))
""".replace("ISOLATION", isolation)
    )
    code, out, err = ended(program)
    assert (code, out) == (143, "[-15] [-15]\n"), err


@pytest.mark.anyio
@pytest.mark.parametrize("verb", ["call", "enqueue", "request"])
async def test_handler_that_uses_the_mesh_in_another_loop_fails_only_its_task(
    url: str, namespace: str, verb: str
) -> None:
    """Also where it is the first one that uses the mesh at all."""
    agent = Agent("looping", grace=1.0)

    @agent.capability("elsewhere")
    def elsewhere(ctx: TaskContext) -> None:
        asyncio.run(getattr(ctx.mesh, verb)("echo"))

    @agent.capability("here")
    def here(ctx: TaskContext) -> int:
        async def all_of_them() -> int:
            # Together, so that they go out in one batch.
            return sum(await asyncio.gather(*(ctx.mesh.call("echo", timeout=PATIENCE) for _ in range(5))))

        return ctx.run(all_of_them())

    @agent.capability("echo")
    async def echo() -> int:
        return 1

    async with Mesh.connect(url, namespace=namespace) as own, Mesh.connect(url, namespace=namespace) as client:
        serving = asyncio.create_task(agent.serve(own))
        for _ in range(2):
            with pytest.raises(errors.TaskDead, match="opened in another event loop"):
                await client.call("elsewhere", timeout=PATIENCE)
            assert await client.call("here", timeout=PATIENCE) == 5
        agent.stop()
        await asyncio.wait_for(serving, PATIENCE)


def test_file_descriptor_exhaustion_is_named_in_the_connection_error(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script(
        """
import asyncio, resource
from streammesh import Mesh
async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        await mesh.enqueue("x")  # all is imported
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        try: await Mesh.connect(URL, namespace=SPACE, patience=0).open()
        except Exception as error: print(type(error).__name__, error)
asyncio.run(main())
"""
    )
    code, out, err = ended(program)
    assert code == 0, err
    assert out.startswith("StoreUnavailable no connection to the server at ")
    assert "this process has too many open files" in out
