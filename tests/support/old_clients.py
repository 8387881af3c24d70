"""The Python environment with `mcp` 1.x and `a2a-sdk` 0.3, for tests with those clients."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from tests.support.node import TOOLS

OLD_CLIENTS = Path(__file__).parents[1] / "gateway" / "old_clients"
_VENV = TOOLS / "old-clients"


async def run_old_client(script: Path, *arguments: str) -> str:
    """Run a script, which cannot import streammesh, and return its output. Skips the test without the clients."""
    installed = _VENV / "installed.txt"
    if not installed.exists() or installed.read_bytes() != (OLD_CLIENTS / "requirements.txt").read_bytes():
        pytest.skip("the old Python clients are missing or outdated: run tests/gateway/old_clients/install")
    with anyio.fail_after(240):
        done = await anyio.run_process([_VENV / "bin" / "python", "-I", script, *arguments], check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return done.stdout.decode()
