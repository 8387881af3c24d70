"""`streammesh dev --web-port` chooses the console's port."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.cli.commands.dev import _console
from streammesh.errors import ConfigError
from tests.cli.conftest import Spawner


async def test_dev_console_listens_on_the_given_port_and_on_no_other(mesh: Mesh, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match="use --web-port 0"):
            async with _console(mesh, True, port, tmp_path):
                pass
    async with _console(mesh, True, port, tmp_path) as link:
        assert link.startswith(f"http://127.0.0.1:{port}/login")


def test_dev_exits_with_code_2_if_its_web_port_is_taken(spawn: Spawner, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text("from streammesh import Agent\nagent = Agent('a')\n")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        process = spawn("dev", "--app", "app", "--ephemeral", "--web-port", port, cwd=tmp_path)
        assert (process.ends(), f"port {port}" in process.err) == (2, True)
