"""Without a URL, a process joins an embedded server that is used for work, and starts none by accident."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from streammesh import sync
from streammesh.errors import ConfigError
from streammesh.store import embedded
from streammesh.store.embedded import Embedded
from tests.support.deployed import deployed, python
from tests.support.embedded_pid import pid_of
from tests.support.eventually import eventually_sync

BOTH_WAYS = r"STREAMMESH_REDIS_URL=redis://.* run `streammesh dev`"


@pytest.fixture
def dev(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Embedded]:
    """The embedded server of the working directory. It is not running yet."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(embedded, "JOIN_TIMEOUT_S", 0)
    yield (server := Embedded(".streammesh"))
    server.release()


def enqueue(**variables: str) -> str:
    with deployed(), pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        with sync.Mesh.connect() as mesh:
            return mesh.enqueue("book").id


@pytest.mark.parametrize("variables", [{}, {"CI": "true"}, {"STREAMMESH_EMBEDDED": "", "STREAMMESH_REDIS_URL": ""}])
def test_missing_url_is_an_error_and_creates_no_files(dev: Embedded, variables: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=BOTH_WAYS):
        enqueue(**variables)
    assert not dev.folder.exists()


def test_data_of_a_stopped_server_is_not_enough(dev: Embedded) -> None:
    enqueue(STREAMMESH_EMBEDDED="1")
    with pytest.raises(ConfigError, match=BOTH_WAYS):
        enqueue()


def test_process_waits_for_a_server_that_starts_alongside_it(dev: Embedded, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "JOIN_TIMEOUT_S", 30)
    in_use, answers = Embedded._in_use, []
    monkeypatch.setattr(Embedded, "_in_use", lambda self: answers.append(in_use(self)) or answers[-1])
    with ThreadPoolExecutor() as threads:
        joining = threads.submit(enqueue)
        eventually_sync(lambda: answers, what="the process has found no server")
        dev.start()
        assert joining.result()
    assert dev.alive()


def test_server_that_was_started_for_reading_is_joined_only_once_it_is_used_for_work(dev: Embedded) -> None:
    dev.start(looking=True)
    with pytest.raises(ConfigError, match=BOTH_WAYS):
        enqueue()
    with sync.Mesh.connect(f"embedded://{dev.folder}") as mesh:
        assert python(Path.cwd(), "-m", "streammesh", "task", "ls").returncode == 0
        assert mesh.task(enqueue()).record().state == "queued"


def test_server_of_a_crashed_process_is_not_joined(dev: Embedded) -> None:
    crash = "import os, streammesh.sync; mesh = streammesh.sync.Mesh.connect().open(); os._exit(0)"
    python(Path.cwd(), "-c", crash, STREAMMESH_EMBEDDED="1")
    pid = pid_of(dev)
    assert pid
    try:
        with pytest.raises(ConfigError, match=BOTH_WAYS):
            enqueue()
    finally:
        os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("content", [b"", b" \r\n", b"\xef\xbb\xbf\n", "\n".encode("utf-16")])
def test_empty_url_file_does_not_select_another_server(tmp_path: Path, url: str, content: bytes) -> None:
    (file := tmp_path / "url").write_bytes(content)
    with pytest.raises(ConfigError, match="STREAMMESH_REDIS_URL_FILE points to, is empty"):
        enqueue(STREAMMESH_REDIS_URL_FILE=str(file), REDIS_URL=url)
    assert enqueue(STREAMMESH_REDIS_URL_FILE=str(file), STREAMMESH_REDIS_URL=url)


APP = "from streammesh import Agent\nagent = Agent('shop')\nagent.capability('book')(lambda: None)\n"


@pytest.mark.full
@pytest.mark.parametrize("command", ["enqueue book", "agent --app app:agent --burst --processes 2"])
def test_command_that_accepts_work_needs_a_url(tmp_path: Path, command: str) -> None:
    (tmp_path / "app.py").write_text(APP)
    done = python(tmp_path, "-m", "streammesh", *command.split())
    assert (done.returncode, "STREAMMESH_REDIS_URL" in done.stderr) == (2, True), done
    assert not (tmp_path / ".streammesh").exists()


@pytest.mark.full
def test_dev_loads_an_app_that_connects_during_its_import(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text("from streammesh.sync import Mesh\nprint(Mesh.connect().enqueue('book').created)")
    # The module has no agent, so the command ends after the import.
    assert python(tmp_path, "-m", "streammesh", "dev", "--app", "app:agent").stdout == "True\n"


@pytest.mark.full
def test_read_only_command_shows_the_data_of_a_stopped_server(dev: Embedded) -> None:
    id = enqueue(STREAMMESH_EMBEDDED="1")
    assert python(Path.cwd(), "-m", "streammesh", "-q", "task", "ls").stdout.split() == [id]
    assert not dev.alive()
