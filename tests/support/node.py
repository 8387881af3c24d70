"""Node.js and the npm packages of tests/gateway/node, for tests with the official TypeScript clients."""

from __future__ import annotations

import os
import shutil
import subprocess
from functools import cache
from pathlib import Path

import anyio
import pytest

SCRIPTS = Path(__file__).parents[1] / "gateway" / "node"
TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "streammesh-ci"
PACKAGES = TOOLS / "npm"
OLDEST_NODE = 22  # the MCP conformance suite imports fs.globSync


@cache
def node() -> str:
    """The path of Node.js. Skips the test if Node.js is missing or too old."""
    found = shutil.which("node", path=TOOLS / "node" / "bin") or shutil.which("node")
    if found is None or int(subprocess.check_output([found, "--version"])[1:].split(b".")[0]) < OLDEST_NODE:
        pytest.skip(f"needs Node.js {OLDEST_NODE} or newer (conda-forge: nodejs)")
    return found


def require_packages() -> None:
    """Skip the test if the npm packages are not installed."""
    installed = PACKAGES / "installed.json"
    if not installed.exists() or installed.read_bytes() != (SCRIPTS / "package-lock.json").read_bytes():
        pytest.skip("the npm packages are missing or outdated: run tests/gateway/node/install")


async def run_node(*arguments: str, check: bool = True) -> str:
    """Run Node.js in the folder that holds node_modules, and return its standard output."""
    require_packages()
    with anyio.fail_after(240):
        done = await anyio.run_process([node(), *arguments], cwd=PACKAGES, check=False)
    assert not check or done.returncode == 0, (done.stdout + done.stderr).decode()
    return done.stdout.decode()


async def run_script(source: str | Path, *arguments: str) -> str:
    """Run an ES module, given as a file or as source code. Its arguments are ``process.argv.slice(1)``."""
    # A file would look for packages in its own parent folders. Evaluated code looks in the working directory.
    code = source.read_text() if isinstance(source, Path) else source
    return await run_node("--input-type=module", "--eval", code, "--", *arguments)
