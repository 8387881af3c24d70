"""A user's tests and commands. They also run on Windows itself, with a Redis server:

python -m pytest -c pytest.ini shop_tests.py --mesh-url redis://127.0.0.1:6379

Under Wine 8, which lacks the keepalive options, use Python 3.11 and add ``?socket_keepalive=false`` to the URL.
"""

import json
import os
import secrets
import signal
import subprocess
import sys
from urllib.request import ProxyHandler, build_opener

import pytest
import shop

from streammesh import Mesh, Run, errors, sync
from streammesh.testing import assert_replays, run_until_idle, sync_working, working

TEXT = "naïve 😀 *.py ~ $PATH %PATH%"
COMMAND = [sys.executable, "-m", "streammesh"]


def cli(*words, **options):
    return subprocess.run([*COMMAND, *words], capture_output=True, encoding="utf-8", timeout=120, **options)


@pytest.mark.anyio
@pytest.mark.parametrize("mesh_url", ["memory://shop"])
async def test_the_fixtures_need_no_server(mesh, run_until_idle, no_leaked_keys):
    run = await mesh.start("order", item=TEXT)
    await run_until_idle(shop.agent, timeout=120, replay_every_step=True)
    assert await run.result(0) == [TEXT, "7"]
    assert_replays(shop.agent, await run.history())


@pytest.mark.anyio
async def test_the_clock_moves(mesh, mesh_clock):
    async with working(mesh, shop.agent):
        run = await mesh.start("order", item="tea")
        await mesh_clock.advance(days=2)
        assert await run.result(30) == ["tea", "7"]


def test_a_mismatch_names_the_line_of_the_application(sync_mesh, sync_run_until_idle):
    async def changed(run: Run, item: str) -> None:
        await run.sleep(1)

    run = sync_mesh.start("order", item="tea")
    sync_run_until_idle(shop.agent)
    with pytest.raises(pytest.fail.Exception, match=f"shop_tests.py:{changed.__code__.co_firstlineno + 1}"):
        assert_replays(changed, run.history())


def test_an_isolated_handler_runs_in_the_test_with_a_warning(sync_mesh, sync_run_until_idle, caplog):
    task = sync_mesh.enqueue(shop.render)
    sync_run_until_idle(shop.agent)
    assert task.result(0) == os.getpid()
    assert "render runs in the test's process" in caplog.text


@pytest.mark.anyio
async def test_worker_processes_need_wsl(mesh):
    with pytest.raises(errors.ConfigError, match="isolation of render needs Linux, macOS or WSL"):
        await shop.agent.serve(mesh, burst=True)
    with pytest.raises(errors.ConfigError, match="isolation of report needs Linux, macOS or WSL"):
        await run_until_idle(mesh, shop.legacy)


def test_agent_processes_and_the_embedded_server_need_wsl():
    with pytest.raises(errors.ConfigError, match="needs Linux, macOS or WSL"):
        shop.agent.run("memory://")
    with pytest.raises(errors.ConfigError, match=r"needs Linux, macOS or WSL.*STREAMMESH_REDIS_URL"):
        Mesh.connect("embedded://data")


def test_a_large_value_is_stored_in_a_directory(mesh_url, tmp_path):
    text = secrets.token_hex(1_000_000)
    mesh = sync.Mesh.connect(mesh_url, namespace=secrets.token_hex(5), storage=tmp_path.as_uri())
    with mesh, sync_working(mesh, shop.agent):
        assert mesh.enqueue(shop.echo, text=text).result(60) == text
    assert max(path.stat().st_size for path in tmp_path.rglob("*")) > 1_000_000


def test_the_django_backend(sync_mesh, sync_run_until_idle):
    import django
    from django.conf import settings

    settings.configure(TASKS={"default": {"BACKEND": "streammesh.integrations.django.Backend"}})
    django.setup()
    from receipts import send_receipt

    from streammesh.integrations.django import create_agent

    result = send_receipt.enqueue(order=17)
    sync_run_until_idle(create_agent())
    result.refresh()
    assert result.return_value == "sent 17"


def test_commands_keep_arguments_and_piped_text_unchanged(sync_mesh):
    payload, call = json.dumps({"text": TEXT}, ensure_ascii=False), ("--json", "call", "echo", "-p")
    with sync_working(sync_mesh, shop.agent):
        for done in (cli(*call, payload), cli(*call, "-", input=payload)):
            assert json.loads(done.stdout or "{}").get("result") == TEXT, done.stderr


def test_the_doctor(sync_mesh):
    done = cli("--json", "doctor")
    assert json.loads(done.stdout or "{}").get("findings"), done.stderr


def test_the_console(sync_mesh):
    with subprocess.Popen([*COMMAND, "--json", "web", "--port", "0"], stdout=subprocess.PIPE) as console:
        try:
            link = json.loads(console.stdout.readline())["link"]
            with build_opener(ProxyHandler({})).open(link.partition("?")[0], timeout=60) as page:
                assert page.status == 200
        finally:
            console.send_signal(signal.SIGTERM)


@pytest.mark.parametrize(
    "words", ["agent --app shop", "dev --app shop", "rq bridge shop.report", "-u embedded://data info"]
)
def test_an_unsupported_command_says_what_it_needs(words, capsys):
    from streammesh.cli.main import run

    assert run(words.split()) == 2
    assert "needs Linux, macOS or WSL" in capsys.readouterr().err
