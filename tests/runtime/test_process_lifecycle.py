"""Meshes and agents across forks, successive event loops and process exit. Each program runs in a subprocess."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import threading
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, TaskContext, errors, sync
from streammesh.testing.until_idle import working
from tests.conftest import PATIENCE, ended
from tests.support.closed_port import CLOSED
from tests.support.embedded_pid import pid_of
from tests.support.eventually import eventually, eventually_sync

pytestmark = pytest.mark.full

# -- forks

FORK = """
import os, signal, sys
from streammesh.sync import Mesh
mesh = Mesh.connect(URL, namespace=SPACE).open()
mesh.enqueue("x", n=0, id="a")
sys.stdout.flush()
child = os.fork()
if child:
    _, status = os.waitpid(child, 0)
    print("child", os.waitstatus_to_exitcode(status), mesh.enqueue("x", n=2).created)
else:
    signal.alarm(30)
"""


@pytest.mark.parametrize(
    ("work", "says"),
    [
        ("print(mesh.enqueue('x', n=1).created)", "True"),
        ("print(mesh.task('a').record().state)", "queued"),
        ("print(list(mesh.dead.letters()))", "[]"),
        ("mesh.close(); print('closed')", "closed"),
        ("print(mesh.open().enqueue('x', n=1).created)", "True"),
    ],
)
def test_sync_client_reconnects_in_a_forked_process(
    script: Callable[..., subprocess.Popen[str]], work: str, says: str
) -> None:
    program = script(
        f"{FORK}    try:\n        {work}\n    except Exception as error:\n        print(type(error).__name__, error)\n"
    )
    code, out, err = ended(program)
    assert code == 0, err
    assert says in out
    assert "child 0 True" in out


def test_async_client_raises_config_error_in_a_forked_process(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script(
        """
import asyncio, os, signal
from streammesh import Mesh
async def use(mesh): return await mesh.enqueue("x", n=1)
async def main():
    async with Mesh.connect(URL, namespace=SPACE) as mesh:
        calls = [asyncio.create_task(use(mesh)) for _ in range(20)]
        await asyncio.sleep(0)  # a batch is under way
        child = os.fork()
        if not child:
            signal.alarm(30)
            asyncio._set_running_loop(None)
            try: asyncio.run(use(mesh))
            except Exception as error: print(type(error).__name__, error, flush=True)
            os._exit(0)
        print("child", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), len(await asyncio.gather(*calls)))
asyncio.run(main())
"""
    )
    code, out, err = ended(program)
    assert code == 0, err
    assert "ConfigError this mesh was opened in process" in out
    assert "child 0 20" in out


def test_signal_to_a_forked_child_does_not_stop_the_agent(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    program = script(
        """
import multiprocessing, signal, time
from streammesh import Agent
agent = Agent("forking")
@agent.capability("fork")
def fork() -> int:
    ours, theirs = multiprocessing.Pipe()
    def work():
        theirs.send(signal.getsignal(signal.SIGTERM))
        time.sleep(60)
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    # Python's own handlers miss a signal that comes just before a blocking call.
    assert ours.recv() is signal.SIG_DFL
    child.terminate()
    child.join(20)
    return child.exitcode
agent.run(URL, namespace=SPACE)
"""
    )
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        assert mesh.call("fork", timeout=PATIENCE) == -signal.SIGTERM
        assert mesh.call("fork", timeout=PATIENCE) == -signal.SIGTERM
    assert program.poll() is None


# -- the end of a script

LEFT_OPEN = {
    "used": "print(mesh.enqueue('x', n=1).created)",
    "waited": """
try: mesh.enqueue('x', n=1).result(timeout=0.1)
except Exception as error: print(type(error).__name__)
""",
    "in threads": """
from concurrent.futures import ThreadPoolExecutor
print(len(list(ThreadPoolExecutor(4).map(lambda n: mesh.enqueue('x', n=n), range(20)))))
""",
    "in a daemon that waits": """
import threading
threading.Thread(target=lambda: mesh.enqueue('x', n=1).result(), daemon=True).start()
print(mesh.enqueue('x', n=2).created)
""",
    "in an iterator": "print(next(mesh.members('0-0'), None) if mesh.agents() else 'nobody')",
    "forgotten": "del mesh; import gc; gc.collect(); print('gone')",
    "with an error": "raise SystemExit(3)",
}


@pytest.mark.parametrize("work", LEFT_OPEN.values(), ids=LEFT_OPEN)
def test_script_exits_although_its_client_was_left_open(
    script: Callable[..., subprocess.Popen[str]], work: str
) -> None:
    code, out, err = ended(
        script(f"from streammesh.sync import Mesh\nmesh = Mesh.connect(URL, namespace=SPACE).open()\n{work}")
    )
    assert (code, err) == (3 if "SystemExit" in work else 0, "")
    assert out or code


@pytest.mark.parametrize(
    ("work", "says"),
    [("print(mesh.enqueue('x', n=2).created)", "True\nTrue\n"), ("raise TimeoutError", "late\nTrue\n")],
)
def test_os_signal_during_the_first_call_leaves_the_sync_client_usable(
    script: Callable[..., subprocess.Popen[str]], work: str, says: str
) -> None:
    """Its handler may use the mesh, or raise."""
    program = script(
        f"""
import asyncio, signal
from streammesh.sync import Mesh
mesh = Mesh.connect(URL, namespace=SPACE)
begin = asyncio.run_coroutine_threadsafe
def interrupted(*args):
    asyncio.run_coroutine_threadsafe = begin
    begun = begin(*args)
    signal.raise_signal(signal.SIGUSR1)
    return begun
asyncio.run_coroutine_threadsafe = interrupted
def handle(*_): {work}
signal.signal(signal.SIGUSR1, handle)
try: mesh.enqueue("x", n=0)
except TimeoutError: print("late")
print(mesh.enqueue("x", n=1).created)
"""
    )
    code, out, err = ended(program)
    assert (code, out) == (0, says), err


def test_embedded_server_stops_when_a_script_exits_with_its_client_open(
    script: Callable[..., subprocess.Popen[str]], tmp_path: Path
) -> None:
    from streammesh.store.embedded import Embedded

    folder = tmp_path / "data"
    code, out, err = ended(
        script(
            f"from streammesh.sync import Mesh\nprint(Mesh.connect('embedded://{folder}').open().enqueue('x').created)"
        )
    )
    assert (code, out, err) == (0, "True\n", "")
    assert pid_of(Embedded(folder)) is None


# -- the end of an agent

AGENT = """
import asyncio, os, sys, threading, time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from streammesh import Agent, TaskContext
kept = []
agent = Agent("leaving", grace=0.5)
async def for_ever():
    while True:
        try: await asyncio.sleep(0.2)
        except BaseException: pass
@agent.capability("leave")
{handler}
if __name__ == "__main__":
    before = __import__("signal").getsignal(15)
    code = agent.run(URL, namespace=SPACE{options})
    print("after", code, before == __import__("signal").getsignal(15), flush=True)
    sys.exit(code)
"""
LEAVES = {
    "to_thread": "async def leave():\n    await asyncio.to_thread(time.sleep, 90)",
    "many to_thread": "async def leave():\n    await asyncio.gather(*(asyncio.to_thread(time.sleep, 90) for _ in "
    "range(64)))",
    "a thread": "async def leave():\n    threading.Thread(target=time.sleep, args=(90,)).start()",
    "its own thread": "def leave():\n    time.sleep(90)",
    "a thread of a thread": "def leave():\n    threading.Thread(target=time.sleep, args=(90,)).start()",
    "a task": "async def leave():\n    kept.append(asyncio.create_task(for_ever()))",
    "itself, swallowing": "async def leave():\n    await for_ever()",
    "an executor at work": "async def leave():\n    kept.append(ThreadPoolExecutor(2)); kept[0].submit(time.sleep, 90)",
    "an executor at rest": "async def leave():\n    kept.append(ThreadPoolExecutor(2)); kept[0].submit(int)",
    "processes": "def leave():\n    kept.append(ProcessPoolExecutor(1)); kept[0].submit(time.sleep, 90)",
    "a function for the end": "async def leave():\n    __import__('atexit').register(time.sleep, 90)",
    "work of its thread on the loop": "def leave(ctx: 'TaskContext'):\n    ctx.run(for_ever())",
    "a blocked loop": "async def leave():\n    open(__file__ + '.blocked', 'w').close(); time.sleep(90)",
}


def _working(mesh: sync.Mesh, handler: str, program: subprocess.Popen[str]) -> Callable[[], bool]:
    """Whether the handler has left what it leaves, or is at it."""
    task = mesh.enqueue("leave", id="leave")
    if handler == LEAVES["a blocked loop"]:
        # A task is running from its claim, and an agent that is stopped just then hands it back unstarted.
        return Path(f"{program.args[-1]}.blocked").exists
    # A child that is still starting at the exit may outlive the agent, and would keep the test's pipes open.
    states = ("succeeded",) if handler == LEAVES["processes"] else ("running", "succeeded")
    return lambda: task.record().state in states


@pytest.mark.parametrize("handler", LEAVES.values(), ids=LEAVES)
def test_agent_exits_after_the_grace_period_even_if_a_handler_left_work_running(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, handler: str
) -> None:
    program = script(AGENT.format(handler=handler, options=""))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        eventually_sync(_working(mesh, handler, program), what="it is at work")
        program.send_signal(signal.SIGTERM)
        code, out, err = ended(program)
    assert code == 143, err
    blocked = handler == LEAVES["a blocked loop"]
    assert ("after 143 True" in out) != blocked, err


@pytest.mark.parametrize(
    "handler", [LEAVES["a thread"], LEAVES["its own thread"], LEAVES["a blocked loop"], LEAVES["a task"]]
)
def test_second_signal_exits_the_agent_immediately(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, handler: str
) -> None:
    program = script(AGENT.format(handler=handler, options="").replace("grace=0.5", "grace=600"))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        eventually_sync(_working(mesh, handler, program), what="it is at work")
        program.send_signal(signal.SIGINT)

        def again() -> bool:
            program.send_signal(signal.SIGTERM)
            return program.poll() is not None

        eventually_sync(again, what="it has ended")
    # Where the goodbye was quick, what was set before ends it: nothing stays ignored.
    assert program.returncode in (143, -signal.SIGTERM, 130)


def test_abandoned_thread_blocks_neither_the_return_from_burst_mode_nor_process_exit(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.enqueue("leave")
    code, out, err = ended(script(AGENT.format(handler=LEAVES["a thread"], options=", burst=True")))
    assert (code, out.strip()) == (0, "after 0 True"), err
    assert "still running at exit and abandoned" in err


def test_application_signal_handlers_are_restored_after_run(script: Callable[..., subprocess.Popen[str]]) -> None:
    program = script(
        """
import os, signal
from streammesh import Agent
agent = Agent("short")
@agent.capability("x")
async def x(): ...
def mine(*_): print("mine", flush=True)
signal.signal(signal.SIGTERM, mine)
for _ in range(2):
    assert agent.run(URL, namespace=SPACE, burst=True) == 0
    os.kill(os.getpid(), signal.SIGTERM)
assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
assert signal.set_wakeup_fd(-1) == -1
try: os.kill(os.getpid(), signal.SIGINT)
except KeyboardInterrupt: print("interrupted")
"""
    )
    code, out, err = ended(program)
    assert (code, out.split()) == (0, ["mine", "mine", "interrupted"]), err


# -- where an agent may run


def _idle() -> Agent:
    agent = Agent("here")

    @agent.capability("echo")
    async def echo() -> str:
        return "here"

    return agent


@pytest.mark.anyio
async def test_agent_run_inside_an_event_loop_raises_config_error_that_suggests_agent_serve(
    url: str, namespace: str
) -> None:
    with pytest.raises(errors.ConfigError, match=r"await agent\.serve"):
        _idle().run(url, namespace=namespace)


def test_agent_run_outside_the_main_thread_raises_config_error_that_suggests_agent_serve(
    url: str, namespace: str
) -> None:
    said: list[str] = []

    def work() -> None:
        try:
            _idle().run(url, namespace=namespace)
        except errors.ConfigError as error:
            said.append(str(error))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert "agent.serve" in said[0]


@pytest.mark.anyio
async def test_closing_the_mesh_drains_its_agent_first(url: str, namespace: str) -> None:
    agent = _idle()
    mesh = await Mesh.connect(url, namespace=namespace).open()
    serving = asyncio.create_task(agent.serve(mesh))

    async def ready() -> bool:
        return any(one.state == "ready" for one in await mesh.agents())

    await eventually(ready, what="it is ready")
    await asyncio.wait_for(mesh.close(), PATIENCE)
    await asyncio.wait_for(serving, PATIENCE)


@pytest.mark.anyio
async def test_agent_stop_applies_to_a_starting_serve_call_but_not_to_a_later_call(url: str, namespace: str) -> None:
    agent = _idle()
    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        agent.stop()
        await asyncio.wait_for(serving, PATIENCE)
        agent.stop()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        async with working(mesh, agent):
            assert await mesh.call("echo", timeout=PATIENCE) == "here"


def test_stop_can_be_called_from_another_thread(url: str, namespace: str) -> None:
    agent = _idle()

    async def serve() -> None:
        async with Mesh.connect(url, namespace=namespace) as mesh:
            await agent.serve(mesh)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    eventually_sync(lambda: agent.serving is not None and agent.serving.id, what="it is at work")
    agent.stop()
    thread.join(PATIENCE)
    assert not thread.is_alive()


# -- blocking where nothing may


@pytest.mark.anyio
async def test_blocking_call_on_the_agent_loop_fails_immediately(url: str, namespace: str) -> None:
    agent = Agent("blocking")
    blocking = sync.Mesh.connect(url, namespace=namespace).open()

    @agent.capability("by-context")
    async def by_context(ctx: TaskContext) -> str:
        return ctx.run(ctx.mesh.enqueue("echo")).id

    @agent.capability("by-client")
    async def by_client() -> str:
        return blocking.enqueue("echo").id

    @agent.on("by-client")
    async def heard(_: object) -> str:
        return blocking.enqueue("echo").id

    @agent.capability("in-a-thread")
    def in_a_thread(ctx: TaskContext) -> list[bool]:
        return [ctx.run(ctx.mesh.enqueue("echo")).created, blocking.enqueue("echo").created]

    @agent.workflow("in-a-run")
    async def in_a_run(run: object) -> str:
        return blocking.enqueue("echo").id

    try:
        async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                for capability in ("by-context", "by-client"):
                    with pytest.raises(errors.TaskDead, match=r"agent's (own|event) loop"):
                        await mesh.call(capability, timeout=PATIENCE)
            with pytest.raises(errors.RemoteError, match="block the agent's event loop"):
                await mesh.request("by-client", timeout=PATIENCE)
            with pytest.raises(errors.RunFailed, match="block the agent's event loop"):
                await (await mesh.start("in-a-run")).result(timeout=PATIENCE)
            assert await mesh.call("in-a-thread", timeout=PATIENCE) == [True, True]
    finally:
        await asyncio.to_thread(blocking.close)


# -- loops and openings, one after another


def test_mesh_can_be_opened_in_successive_event_loops(url: str, namespace: str) -> None:
    mesh = Mesh.connect(url, namespace=namespace)

    async def once(n: int) -> bool:
        async with mesh:
            return (await mesh.enqueue("x", n=n)).created

    assert [asyncio.run(once(n)) for n in range(3)] == [True, True, True]
    blocking = sync.Mesh.connect(url, namespace=namespace)
    for n in range(3):
        with blocking:
            assert blocking.enqueue("x", n=n).created


def test_using_a_mesh_after_its_event_loop_ended_raises_config_error_until_the_mesh_is_reopened(
    script: Callable[..., subprocess.Popen[str]],
) -> None:
    program = script(
        """
import asyncio
from streammesh import Mesh, errors
mesh = Mesh.connect(URL, namespace=SPACE)
async def first():
    await mesh.open()
    try: await mesh.open()
    except errors.ConfigError as error: print(error)
    await mesh.enqueue("x")
async def second():
    calls = [mesh.enqueue("x"), mesh.task("a").result(timeout=1), mesh.agents(), mesh.peers()]
    calls.append(mesh.request("t", timeout=1))
    for call in calls:
        try: print(await asyncio.wait_for(call, 30))
        except errors.ConfigError as error: print(error)
async def third():
    async with mesh:
        print((await mesh.enqueue("x")).created)
asyncio.run(first())
asyncio.run(second())
asyncio.run(third())
"""
    )
    code, out, err = ended(program)
    lines = out.splitlines()
    assert code == 0, err
    assert "already open" in lines[0]
    assert ["event loop that has ended" in line for line in lines[1:]] == [True] * 5 + [False]
    assert lines[-1] == "True"


@pytest.mark.anyio
async def test_using_a_mesh_from_another_running_loop_raises_an_error(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:

        def elsewhere() -> str:
            try:
                asyncio.run(asyncio.wait_for(mesh.enqueue("x"), PATIENCE))
            except errors.ConfigError as error:
                return str(error)
            return "taken"

        assert "another event loop" in await asyncio.to_thread(elsewhere)


@pytest.mark.anyio
async def test_closing_the_mesh_raises_mesh_error_in_waiting_callers(url: str, namespace: str) -> None:
    mesh = await Mesh.connect(url, namespace=namespace).open()
    task = await mesh.enqueue("nobody")
    run = await mesh.start("nobody")
    waiting = [asyncio.create_task(one.result()) for one in (task, run)]
    waiting.append(asyncio.create_task(mesh.call("nobody")))

    async def asked() -> bool:
        return len(mesh.replies._futures) == 3

    await eventually(asked, what="they wait")
    await mesh.close()
    for one in waiting:
        with pytest.raises(errors.MeshError, match="closed"):
            await asyncio.wait_for(one, PATIENCE)


@pytest.mark.anyio
async def test_stop_wakes_blocked_reads_on_the_memory_backend() -> None:
    agent = _idle()
    async with Mesh.connect("memory://stops", namespace="stops") as mesh:
        serving = asyncio.create_task(agent.serve(mesh))

        async def reads() -> bool:
            return agent.serving is not None and all(
                shard.reader.link.client_id is not None for one in agent.serving.parts.claimers for shard in one.shards
            )

        # By their number they are woken; without it, each read would be waited for.
        await eventually(reads, what="its reads have their number")
        agent.stop()
        await serving


def test_embedded_server_fallback_logs_a_warning_and_can_be_disabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("STREAMMESH_REDIS_URL", "STREAMMESH_REDIS_URL_FILE", "REDIS_URL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    with sync.Mesh.connect() as mesh:
        assert "no Redis URL is configured" in caplog.text
        caplog.clear()
        with sync.Mesh.connect() as second:
            # One that is there already is not private any more.
            assert second.enqueue("x").created
        assert mesh.namespace == "mesh"
        assert not caplog.text
    monkeypatch.setenv("STREAMMESH_EMBEDDED", "0")
    with pytest.raises(errors.ConfigError, match=r"STREAMMESH_REDIS_URL=redis://HOST"):
        sync.Mesh.connect()
    sync.Mesh.connect("memory://named")


@pytest.mark.parametrize("kind", [Path, str])
def test_unwritable_ready_file_raises_config_error_at_startup(tmp_path: Path, kind: type) -> None:
    with pytest.raises(errors.ConfigError, match=r"directory .* does not exist"):
        _idle().run(f"redis://{CLOSED}", ready_file=kind(tmp_path / "none" / "ready"))


@pytest.mark.full
def test_forked_process_uses_the_same_embedded_server_after_changing_directory(
    script: Callable[..., subprocess.Popen[str]], tmp_path: Path
) -> None:
    program = script(
        f"""
import os
from streammesh.sync import Mesh
os.chdir({str(tmp_path)!r})
os.mkdir("job")
with Mesh.connect("embedded://data") as mesh:
    if not os.fork():
        os.chdir("job")
        mesh.enqueue("x", id="of-the-fork")
        mesh.close()
        os._exit(0)
    os.wait()
    print(mesh.task("of-the-fork").record().state, os.listdir("job"))
"""
    )
    code, out, err = ended(program)
    assert (code, out) == (0, "queued []\n"), err
