"""The wheel works in an empty virtual environment, and pip replaces an earlier release with it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import streammesh
from tests.docs.test_pages import QUICKSTART, README, held_by, save, type_into
from tests.releases.release_code import PREVIOUS_RELEASE, PREVIOUS_VERSION, ROOT, git, require_commit, unpack_release
from tests.support.markdown_session import Shell

#: Without these variables, nothing leads a program back to the checkout or to another Redis.
CLEAN = {name: value for name, value in os.environ.items() if not re.match("STREAMMESH_|REDIS|PYTEST|PYTHON", name)}

pytestmark = pytest.mark.timeout(900)


def run(*command: str | Path) -> str:
    done = subprocess.run(command, env=CLEAN, cwd="/", capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def build_wheel(source: Path, folder: Path) -> Path:
    run(sys.executable, "-I", "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, source)
    [wheel] = folder.glob("*.whl")
    return wheel


def install(venv: Path, *arguments: str | Path) -> None:
    pip = (sys.executable, "-I", "-m", "pip", "--python", venv / "bin" / "python")
    run(*pip, "install", "--quiet", "--no-compile", "--constraint", ROOT / "ops" / "constraints.txt", *arguments)


@pytest.fixture
def venv(tmp_path: Path) -> Path:
    run(sys.executable, "-I", "-m", "venv", "--without-pip", tmp_path / "venv")
    return tmp_path / "venv"


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("extras", ["embedded,web", pytest.param("all", marks=pytest.mark.slow)])
def test_the_quickstart_and_the_readme_run_from_the_wheel(
    extras: str, venv: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    wheel = build_wheel(ROOT, tmp_path_factory.mktemp("dist"))
    assert wheel.name == f"streammesh-{streammesh.__version__}-py3-none-any.whl"
    install(venv, f"{wheel}[{extras}]")
    package = Path(run(venv / "bin" / "python", "-c", "import streammesh; print(streammesh.__path__[0])").strip())
    assert package.is_relative_to(venv)
    assert package_files(package) == package_files(ROOT / "streammesh")

    # A new user's machine has no server, so the one from the `embedded` extra must work.
    system = tmp_path_factory.mktemp("bin")
    programs = {path.name: path for directory in os.get_exec_path({}) for path in Path(directory).iterdir()}
    for name in programs.keys() - {"redis-server", "valkey-server"}:
        (system / name).symlink_to(programs[name])
    environment = CLEAN | {"PATH": os.pathsep.join((str(venv / "bin"), str(system))), "NO_COLOR": "1"}
    readme = [line for line in README.lines if not held_by(line) and line.words[0] != "redis-cli"]
    for blocks, lines in ((QUICKSTART.blocks, QUICKSTART.lines), (README.blocks, readme)):
        # The folder's name is short because it will hold a Unix socket.
        folder = tmp_path_factory.mktemp("app")
        save(blocks, folder)
        assert type_into(Shell(folder, environment), lines) == {}


def package_files(package: Path) -> dict[Path, bytes]:
    files = (path for path in package.rglob("[!.]*") if path.is_file() and path.suffix != ".pyc")
    return {path.relative_to(package): path.read_bytes() for path in files}


@pytest.mark.slow
@pytest.mark.parametrize("source", ["wheel", "git URL"])
def test_an_upgrade_replaces_the_last_release(source: str, venv: Path, tmp_path: Path) -> None:
    require_commit(PREVIOUS_RELEASE)
    old: str | Path
    new: str | Path
    if source == "wheel":
        unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
        old, new = build_wheel(tmp_path / "release", tmp_path / "old"), build_wheel(ROOT, tmp_path / "new")
    else:
        commits = git("rev-parse", PREVIOUS_RELEASE, "HEAD").stdout.decode().split()
        old, new = (f"streammesh @ git+file://localhost{ROOT}@{commit}" for commit in commits)
    install(venv, old)
    assert run(venv / "bin" / "streammesh", "--version") == f"streammesh {PREVIOUS_VERSION}\n"
    install(venv, "--upgrade", new)
    assert run(venv / "bin" / "streammesh", "--version") == f"streammesh {streammesh.__version__}\n"
