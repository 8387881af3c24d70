"""Clients of one directory share an embedded server. The last client stops it, and the data is kept."""

from __future__ import annotations

import os
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from streammesh import Mesh
from streammesh.errors import ConfigError
from streammesh.store.connections import redacted
from streammesh.store.embedded import Embedded
from tests.support.embedded_pid import pid_of
from tests.support.eventually import eventually_sync
from tests.support.servers import free_port

ROOT = Path(__file__).resolve().parents[2]


def test_clients_share_one_server_and_the_last_client_stops_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = Embedded(tmp_path), Embedded(tmp_path)
    one.start()
    two.start()
    assert pid_of(one) == pid_of(two)
    with monkeypatch.context() as patch:
        # Who is not the last one has nothing to wait for: it does not even ask the server.
        patch.setattr(one, "_command", lambda _: pytest.fail("it asked"))
        assert one.release() is False
    assert two.alive()
    assert two.release() is True
    assert not two.alive()


def test_killed_client_does_not_keep_the_server_running(tmp_path: Path) -> None:
    program = (
        f"import time; from streammesh.store.embedded import Embedded; Embedded({str(tmp_path)!r}).start(); "
        "print('up', flush=True); time.sleep(60)"
    )
    other = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert other.stdout is not None
    assert other.stdout.readline() == "up\n"
    one = Embedded(tmp_path)
    one.start()
    other.kill()
    other.wait(30)
    other.stdout.close()
    assert one.release() is True


def test_server_keeps_running_while_another_program_is_connected_to_its_socket(tmp_path: Path) -> None:
    one = Embedded(tmp_path)
    one.start()
    with socket.socket(socket.AF_UNIX) as visitor:
        visitor.connect(str(one.socket))
        visitor.sendall(b"PING\r\n")
        assert visitor.recv(7) == b"+PONG\r\n"
        assert one.release() is False
    two = Embedded(tmp_path)
    two.start()
    assert two.release() is True


@pytest.mark.anyio
async def test_data_survives_a_server_restart(tmp_path: Path) -> None:
    for created in (True, False):
        async with Mesh.connect(f"embedded://{tmp_path}") as mesh:
            task = await mesh.enqueue("greet", name="Ada", id="kept")
            assert task.created is created
    assert not Embedded(tmp_path).alive()


# -- private: whoever else uses the machine


@pytest.fixture
def open_umask() -> Iterator[None]:
    """As most shells have it: what is made is for everybody to read."""
    before = os.umask(0o022)
    yield
    os.umask(before)


def readable_by_others(folder: Path) -> list[str]:
    return [str(path) for path in (folder, *folder.rglob("*")) if path.lstat().st_mode & 0o077]


@pytest.mark.usefixtures("open_umask")
def test_no_other_user_can_read_the_data_or_reach_the_socket(tmp_path: Path) -> None:
    one = Embedded(tmp_path / "data")
    one.start()
    try:
        with redis.Redis(unix_socket_path=str(one.socket)) as client:
            client.set("secret", "x")
            client.bgrewriteaof()
            # The rewrite renames its temporary files, which would vanish during the check.
            eventually_sync(lambda: not client.info("persistence")["aof_rewrite_in_progress"])
        assert {path.name for path in one.folder.iterdir()} >= {
            "lock",
            "users",
            "valkey.log",
            "valkey.sock",
            "appendonlydir",
        }
        assert readable_by_others(one.folder) == []
    finally:
        assert one.release() is True
    assert readable_by_others(one.folder) == []
    assert "ready to accept connections" in (one.folder / "valkey.log").read_text().lower()


@pytest.mark.usefixtures("open_umask")
def test_manually_created_server_directory_is_made_private(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    folder.mkdir(0o777)
    one = Embedded(folder)
    one.start()
    assert one.release() is True
    assert readable_by_others(folder) == []


def test_shared_directory_writable_by_other_users_raises_config_error(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").touch()
    tmp_path.chmod(0o777)
    with pytest.raises(ConfigError, match=f"other users can write to {tmp_path}; .* chmod go-w"):
        Embedded(tmp_path).start()
    tmp_path.chmod(0o755)
    one = Embedded(tmp_path)
    one.start()
    assert one.release() is True
    assert [Path(path).name for path in readable_by_others(tmp_path) if "notes" not in path] == [tmp_path.name]


@pytest.mark.parametrize("name", ["lock", "users", "valkey.log", "password"])
def test_symlinks_in_the_directory_are_not_followed(tmp_path: Path, name: str) -> None:
    folder, victim = tmp_path / "data", tmp_path / "victim"
    folder.mkdir()
    victim.write_text("precious")
    (folder / name).symlink_to(victim)
    with pytest.raises(ConfigError, match=rf"{folder}/{name} cannot be used .* it is a symlink; remove the link"):
        Embedded(folder, port=free_port()).start()
    assert victim.read_text() == "precious"


def test_error_for_a_lock_path_that_is_a_directory_does_not_suggest_removing_the_directory(tmp_path: Path) -> None:
    (tmp_path / "lock").mkdir()
    with pytest.raises(ConfigError, match=r"/lock cannot be used by the embedded server: Is a directory$"):
        Embedded(tmp_path).start()


def test_socket_goes_in_a_private_temp_directory_if_the_data_path_is_too_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tempfile.TemporaryDirectory() as short:
        monkeypatch.setattr(tempfile, "tempdir", short)
        one = Embedded(tmp_path / ("long" * 25))
        one.start()
        assert one.release() is True
        (made,) = Path(short).iterdir()
        assert (made.name, stat.S_IMODE(made.lstat().st_mode)) == (f"streammesh-{os.geteuid()}", 0o700)
        made.rmdir()
        made.symlink_to(tmp_path)
        with pytest.raises(ConfigError, match="it is not a directory"):
            Embedded(tmp_path / ("long" * 25)).start()


@pytest.mark.skipif(os.geteuid() != 0, reason="not applicable: only root can act as another user")
def test_directory_or_server_of_another_user_raises_config_error(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    folder.mkdir()
    os.chown(folder, 65534, 65534)
    with pytest.raises(ConfigError, match=f"{folder} belongs to another user"):
        Embedded(folder).start()
    os.chown(folder, 0, 0)
    # In a folder that others could write in before, somebody listens already.
    ours = Embedded(folder)
    with socket.socket(socket.AF_UNIX) as theirs:
        theirs.bind(str(ours.socket))
        program = (
            "import os, socket, sys; os.setuid(65534); s = socket.socket(fileno=int(sys.argv[1])); s.listen(); "
            "print('up', flush=True); sys.stdin.read()"
        )
        stranger = subprocess.Popen(
            [sys.executable, "-c", program, str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert stranger.stdout is not None
            assert stranger.stdout.readline() == b"up\n"
            with pytest.raises(ConfigError, match="belongs to another user"):
                ours.start()
        finally:
            stranger.communicate(timeout=30)


@pytest.mark.anyio
async def test_tcp_port_requires_a_password_that_only_the_owner_can_read(tmp_path: Path) -> None:
    port = free_port()
    async with Mesh.connect(f"embedded://{tmp_path}?port={port}") as mesh:
        task = await mesh.enqueue("greet", name="Ada")
        password = (tmp_path / "password").read_text().strip()
        assert len(password) >= 32
        assert stat.S_IMODE((tmp_path / "password").stat().st_mode) == 0o600
        for shown in (
            repr(mesh),
            mesh.store.where,
            redacted(mesh.url),
            Path(f"/proc/{pid_of(Embedded(tmp_path))}/cmdline").read_bytes().decode(),
        ):
            assert password not in shown
        with socket.create_connection(("127.0.0.1", port), 5) as stranger:
            stranger.sendall(b"PING\r\n")
            assert stranger.recv(100).startswith(b"-NOAUTH")
        # Others come by the folder and need not know of it, or by the port and must.
        async with Mesh.connect(f"embedded://{tmp_path}") as other:
            assert (await other.task(task.id).record()).capability == "greet"
        async with Mesh.connect(f"redis://:{password}@127.0.0.1:{port}") as other:
            assert (await other.task(task.id).record()).capability == "greet"
        with pytest.raises(ConfigError, match="does not listen on port 1;"):
            await Mesh.connect(f"embedded://{tmp_path}?port=1").open()
    assert not Embedded(tmp_path).alive()


def test_path_may_contain_url_special_characters(tmp_path: Path) -> None:
    with redis.Redis.from_url(Embedded(tmp_path / "a b?c#d%41@e").url) as client:
        assert client.get_connection_kwargs()["path"] == f"{tmp_path}/a b?c#d%41@e/valkey.sock"
