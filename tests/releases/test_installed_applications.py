"""Release 0.4 classified objects by their folder, and output functions by their names. Its runs continue."""

import json
import os
import subprocess

import pytest

from tests.releases.release_code import HERE, ROOT, release_python, unpack_release
from tests.support.wheels import install_wheels


@pytest.mark.costly
@pytest.mark.full
async def test_runs_of_an_installed_application_keep_their_keys_changes_and_output_functions(mesh, tmp_path):
    site = install_wheels(tmp_path, bank={path.name: path.read_text() for path in HERE.glob("installed_*.py")})
    unpack_release("2e11b89d", tmp_path / "release")

    def run(phase, package):
        command = release_python("-m", "installed_app", phase, mesh.url, mesh.namespace)
        environment = os.environ | {"PYTHONPATH": f"{package}{os.pathsep}{site}"}
        return json.loads(subprocess.check_output(command, env=environment, timeout=200))

    old, new = run("start", tmp_path / "release"), run("finish", ROOT)
    assert len(set(old["keys"])) == 8
    assert sorted(new["keys"]) == sorted(old["keys"])
    assert (await mesh.run("reused").result(0), old["replaced"], new["replaced"]) == ("paid", 1, 0)
    # The first agent run replays twice as 0.4 recorded it: without the tool's change, and filing in workflow code.
    assert (await mesh.run("open").result(0), new["filed"]) == (["checking", "savings"], 2 + 1)
