"""The `agent` process: app loading, options, signals, burst mode, supervision, reload and readiness."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from streammesh.agent.process import DUPLICATE_SIGNAL_S
from tests.cli.conftest import APP, ROOT, Cli, Process, Spawner
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually_sync
from tests.support.servers import free_port

#: This app has no main guard, so it would start its agent on import.
STARTED = """
from streammesh import Agent
agent = Agent("eager")
agent.capability("x")(lambda: 1)
agent.run()
"""


@pytest.mark.parametrize(
    ("app", "says"),
    [
        ("tests.cli.shopp:agent", "there is no module 'tests.cli.shopp' in "),
        ("nowhere:agent", "there is no module 'nowhere' in "),
        (
            "tests.cli.task_app:agnt",
            (
                "has no 'agnt', did you mean agent?; the module has the agents "
                "tests.cli.task_app:agent, tests.cli.task_app:other"
            ),
        ),
        ("tests.cli.task_app:number", "is a int, not an Agent; the module has the agents tests.cli.task_app:agent"),
        ("tests.cli.conftest", "has no Agent; define one with agent = Agent"),
        ("tests/cli/task_app.py:agent", "--app takes a module, not a file; use --app tests.cli.task_app:agent"),
        (":agent", "invalid --app ':agent'; expected module:agent"),
        ("tests.cli.task_app:silent", "agent 'silent' has no handler"),
    ],
)
def test_unusable_app_exits_2(cli: Cli, app: str, says: str) -> None:
    outcome = cli("agent", "--app", app)
    assert (outcome.code, outcome.out) == (2, "")
    assert says in outcome.err
    assert "Traceback" not in outcome.err


@pytest.mark.parametrize(
    ("source", "says"),
    [
        ("import nothing_like_it\n", "needs 'nothing_like_it', which is not installed"),
        ("x = 1 /\n", "cannot be imported: SyntaxError: invalid syntax"),
        ("def f():\n    raise KeyError('x')\nf()\n", "cannot be imported: KeyError: 'x'"),
        ("raise SystemExit('no settings')\n", "cannot be imported: SystemExit: no settings"),
        ("import sys\nsys.exit(0)\n", "cannot be imported: SystemExit: 0"),
        ("raise BaseException('odd')\n", "cannot be imported: BaseException: odd"),
        (
            STARTED,
            (
                "cannot start while its module is being imported by --app or a worker process; "
                "move the call that starts the agent under `if __name__ == "
            ),
        ),
        (
            "from streammesh import Agent\none, two = Agent('a'), Agent('b')\n",
            "has the agents {module}:one, {module}:two; select one",
        ),
    ],
)
def test_import_error_in_the_app_is_reported_with_its_line(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, says: str
) -> None:
    module = f"faulty{abs(hash(source))}"
    (tmp_path / f"{module}.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    outcome = cli("agent", "--app", module)
    assert (outcome.code, outcome.out) == (2, "")
    assert says.format(module=module) in outcome.err
    assert "Traceback" not in outcome.err
    if "cannot be imported" in outcome.err:
        assert f"{module}.py:" in outcome.err
        assert "Traceback" in cli("agent", "--app", module, "-v").err


def test_command_line_options_override_agent_settings(cli: Cli, spawn: Spawner) -> None:
    spawn("agent", "--app", APP, "--name", "clerk", "--slots", "7", "--lease", "25s", "--grace", "2s").says(" ready ")
    (item,) = cli.ok("agents", "ls", "--json").objects
    assert (item["name"], item["slots"], item["lease"]) == ("clerk", 7, 25.0)
    bad = cli("agent", "--app", APP, "--lease", "3601")
    assert bad.code == 2
    assert "invalid lease=3601.0: expected 0.2 to 3600 seconds" in bad.err
    assert "invalid agent name 'No!'" in cli("agent", "--app", APP, "--name", "No!").err


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_signal_drains_the_agent_and_sets_the_exit_code(
    cli: Cli, spawn: Spawner, number: signal.Signals, code: int
) -> None:
    agent = spawn("agent", "--app", APP)
    agent.says(" ready ")
    cli.ok("enqueue", "hold", "seconds:=1", "after_drain:=true", "--id", "t")
    eventually_sync(lambda: cli.state("t") == "running")
    agent.send(number)
    assert agent.ends() == code
    assert cli.state("t") == "succeeded"
    assert cli.ok("agents", "ls", "-q").lines == []


def test_threads_started_by_the_app_do_not_prevent_exit(spawn: Spawner, tmp_path: Path) -> None:
    (tmp_path / "pushing.py").write_text(
        "import threading, time\nthreading.Thread(target=time.sleep, args=(600,), name='metrics').start()\n"
    )
    process = spawn("agent", "--app", "pushing:agent", cwd=tmp_path)
    assert process.ends() == 2
    assert "abandoned: metrics" in process.err


def test_gevent_patching_logs_a_warning_and_dead_letters_tasks_that_need_process_isolation(
    cli: Cli, spawn: Spawner, tmp_path: Path
) -> None:
    patched = STARTED.replace("agent.run()", "@agent.capability('y', isolation='process')\ndef y(): return 1")
    (tmp_path / "green.py").write_text(f"from gevent import monkey; monkey.patch_all(){patched}")
    for name in "xy":
        cli.ok("enqueue", name, "--id", name, "-q")
    process = spawn("agent", "--app", "green:agent", "--burst", cwd=tmp_path)
    assert (process.ends(), cli.state("x"), cli.state("y")) == (0, "succeeded", "dead"), process.err
    assert 'isolation="process" needs real threads, but gevent has patched them' in process.err
    assert "gevent has patched threading" in process.err


def test_burst_exits_when_the_queue_is_empty(cli: Cli, spawn: Spawner) -> None:
    for n in range(20):
        cli.ok("enqueue", "greet", "name=x", "--id", f"t{n}", "-q")
    assert spawn("agent", "--app", APP, "--burst").ends() == 0
    assert {cli.state(f"t{n}") for n in range(20)} == {"succeeded"}


def test_supervisor_restarts_a_killed_agent_process_and_stops_all_on_sigterm(
    cli: Cli, spawn: Spawner, tmp_path: Path
) -> None:
    ready = tmp_path / "ready"
    parent = spawn("agent", "--app", APP, "--processes", "2", "--ready-file", str(ready))
    parent.says(" ready ", 2)
    agents = {item["id"]: item["pid"] for item in cli.ok("agents", "ls", "--json").objects}
    assert len(agents) == 2
    eventually_sync(ready.exists)
    assert json.loads(ready.read_text())["state"] == "ready"
    os.kill(agents["shop.1"], signal.SIGKILL)
    parent.says("was killed by signal 9; restarting in 0.5 s")
    parent.says(" ready ", 3)
    eventually_sync(lambda: set(cli.ok("agents", "ls", "-q").lines) == {"shop.2", "shop.3"})
    cli.ok("call", "greet", "name=x", "-q")
    parent.send(signal.SIGTERM)
    assert parent.ends() == 143
    assert cli.ok("agents", "ls", "-q").lines == []
    assert not ready.exists()


def test_agent_process_is_restarted_after_a_handler_calls_os_exit(cli: Cli, spawn: Spawner, tmp_path: Path) -> None:
    """A crashed child can exit with 0, like one that has finished."""
    (tmp_path / "ending.py").write_text("""from streammesh import Agent, TaskContext
import os
agent = Agent("ending")
@agent.capability("convert")
def convert(ctx: TaskContext) -> int:
    return ctx.attempt if ctx.attempt > 1 else os._exit(0)
""")
    parent = spawn("agent", "--app", "ending", "--processes", "2", cwd=tmp_path)
    parent.says(" ready ", 2)
    assert cli.ok("call", "convert", "--timeout", "30s").json == 2
    parent.says("exited with code 0; restarting in 0.5 s")
    parent.says(" ready ", 3)
    parent.send(signal.SIGTERM)
    assert parent.ends() == 143


def test_each_app_runs_in_separate_processes(cli: Cli, spawn: Spawner) -> None:
    parent = spawn("agent", "--app", APP, "--app", "tests.cli.task_app:other")
    parent.says(" ready ", 2)
    assert cli.ok("call", "greet", "name=x").json == {"hello": "x"}
    assert cli.ok("call", "other").json != parent.popen.pid
    parent.send(signal.SIGINT)
    assert parent.ends() == 130


def test_burst_with_several_processes_exits_0(cli: Cli, spawn: Spawner) -> None:
    cli.ok("enqueue", "greet", "name=x", "--id", "t", "-q")
    assert spawn("agent", "--app", APP, "--processes", "2", "--burst").ends() == 0
    assert cli.state("t") == "succeeded"


def test_children_drain_when_their_parent_is_killed(cli: Cli, spawn: Spawner) -> None:
    parent = spawn("agent", "--app", APP, "--processes", "2")
    parent.says(" ready ", 2)
    parent.popen.kill()
    eventually_sync(lambda: cli.ok("agents", "ls", "-q").lines == [], timeout=30)
    kinds = {item["state"] for item in cli.ok("agents", "ls", "--gone", "1h", "--json").objects}
    assert kinds == {"left"}


def test_supervisor_exits_2_instead_of_restarting_a_misconfigured_agent_process(spawn: Spawner) -> None:
    parent = spawn("agent", "--app", "tests.cli.task_app:silent", "--processes", "2")
    assert parent.ends() == 2
    assert "restarting in" not in parent.err


def test_second_signal_stops_the_agent_immediately(cli: Cli, spawn: Spawner) -> None:
    parent = spawn("agent", "--app", APP, "--processes", "2", "--grace", "60s")
    parent.says(" ready ", 2)
    cli.ok("enqueue", "hold", "seconds:=60", "--id", "t", "-q")
    eventually_sync(lambda: cli.state("t") == "running")
    parent.send(signal.SIGINT)
    parent.says("draining: 1 tasks")
    # An earlier one would count as the first, once more.
    later = time.monotonic() + 2 * DUPLICATE_SIGNAL_S
    eventually_sync(lambda: time.monotonic() > later)
    parent.send(signal.SIGINT)
    assert parent.ends() == 130


@pytest.mark.realtime
def test_signal_to_the_whole_process_group_drains_gracefully(cli: Cli, spawn: Spawner) -> None:
    """systemd signals the whole group, so a child gets the signal directly and from its parent."""
    parent = spawn("agent", "--app", APP, "--processes", "2")
    parent.says(" ready ", 2)
    children = [int(item["pid"]) for item in cli.ok("agents", "ls", "--json").objects]
    cli.ok("enqueue", "hold", "seconds:=2", "after_drain:=true", "--id", "t", "-q")
    eventually_sync(lambda: cli.state("t") == "running")
    for child in children:
        os.kill(child, signal.SIGTERM)
    parent.send(signal.SIGTERM)
    assert parent.ends() == 143
    assert cli.state("t") == "succeeded"


APP_SOURCE = """from streammesh import Agent
agent = Agent("fresh")
@agent.capability("version")
async def version() -> int:
    return {}
"""


def test_reload_restarts_the_agent_when_a_file_changes(cli: Cli, spawn: Spawner, tmp_path: Path) -> None:
    app = tmp_path / "freshapp.py"
    app.write_text(APP_SOURCE.format(1))
    agent = spawn("agent", "--app", "freshapp", "--reload", cwd=tmp_path)
    agent.says(" ready ")
    assert cli.ok("call", "version").json == 1

    def changed() -> bool:
        # The watcher needs a moment to begin: touch the file until it is seen.
        app.write_text(APP_SOURCE.format(2) + f"# {time.monotonic()}\n")
        return "freshapp.py changed: draining" in agent.err

    eventually_sync(changed, timeout=30)
    eventually_sync(lambda: cli("call", "version", "--timeout", "5s", "-q").out.strip() == "2", timeout=30)
    # Simulate a half-saved file.
    app.write_text("def version(:")
    agent.says("waiting for a file to change")
    app.write_text(APP_SOURCE.format(3))
    eventually_sync(lambda: cli("call", "version", "--timeout", "5s", "-q").out.strip() == "3", timeout=30)
    agent.send(signal.SIGTERM)
    assert agent.ends() == 143


def test_single_process_writes_and_removes_its_ready_file(cli: Cli, spawn: Spawner, tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    agent = spawn("agent", "--app", APP, "--ready-file", str(ready))
    eventually_sync(ready.exists, timeout=30)
    judged = subprocess.run([sys.executable, "-IS", str(ROOT / "streammesh/health.py"), str(ready)], check=False)
    assert judged.returncode == 0
    agent.send(signal.SIGTERM)
    assert agent.ends() == 143
    assert not ready.exists()


def test_agent_waits_for_redis_to_start(spawn: Spawner) -> None:
    agent = spawn("-u", f"redis://{CLOSED}", "agent", "--app", APP)
    agent.says(f"no answer from the server at redis://{CLOSED}")
    agent.send(signal.SIGTERM)
    assert agent.ends() == 143


def test_agent_exits_3_if_redis_may_evict_keys_unless_unsafe_is_set(
    spawn: Spawner, redis_server_that_evicts: str
) -> None:
    agent = spawn("-u", redis_server_that_evicts, "agent", "--app", APP)
    assert agent.ends() == 3
    assert "CONFIG SET maxmemory-policy noeviction" in agent.err
    assert spawn("-u", redis_server_that_evicts, "agent", "--app", APP, "--burst", "--unsafe").ends() == 0


def dev(spawn: Spawner, folder: Path, *more: str) -> Process:
    (folder / "devapp.py").write_text(APP_SOURCE.format(3))
    spawn.environment.pop("STREAMMESH_REDIS_URL")
    spawn.environment.pop("STREAMMESH_NAMESPACE")
    process = spawn("dev", "--app", "devapp", *more, cwd=folder)
    process.says(" ready ", 2)
    return process


def test_dev_starts_a_server_and_agents_and_drains_on_ctrl_c(spawn: Spawner, tmp_path: Path) -> None:
    process = dev(spawn, tmp_path)
    assert f"server   unix://{tmp_path}/.streammesh/valkey.sock" in process.out
    look = next(line for line in process.out.splitlines() if line.startswith("inspect ")).split(maxsplit=1)[1]
    assert look == f"redis-cli -s {tmp_path}/.streammesh/valkey.sock"
    called = spawn("call", "version", "--id", "kept", cwd=tmp_path)
    assert (called.ends(), called.out) == (0, "3\n")
    process.send(signal.SIGINT)
    assert process.ends() == 130
    assert "Traceback" not in process.err
    eventually_sync(lambda: not (tmp_path / ".streammesh/valkey.sock").exists())
    later = spawn("task", "show", "kept", "-q", cwd=tmp_path)
    assert (later.ends(), later.out) == (0, "succeeded\n")


def test_dev_ephemeral_removes_its_data_on_exit(spawn: Spawner, tmp_path: Path) -> None:
    process = dev(spawn, tmp_path, "--ephemeral", "--json")
    output = json.loads(process.out)
    assert output["url"].startswith("unix://")
    assert Path(output["data"]).is_dir()
    process.send(signal.SIGTERM)
    assert process.ends() == 143
    assert not Path(output["data"]).exists()
    assert not (tmp_path / ".streammesh").exists()


def test_dev_can_listen_on_a_tcp_port_with_a_password(spawn: Spawner, tmp_path: Path) -> None:
    port = free_port()
    process = dev(spawn, tmp_path, "--port", str(port), "--agents", "2")
    assert f"server   redis://127.0.0.1:{port}" in process.out
    password = (tmp_path / ".streammesh/password").read_text().strip()
    assert password not in process.out + process.err
    assert Cli(f"redis://:{password}@127.0.0.1:{port}", "mesh").ok("agents", "ls", "-q").lines == ["fresh.1", "fresh.2"]
    assert Cli(f"redis://127.0.0.1:{port}", "mesh")("agents", "ls").code == 2
