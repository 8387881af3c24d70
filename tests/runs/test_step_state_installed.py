"""The tests of tracked state, with the application installed from a wheel."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.wheels import install_wheels

HERE = Path(__file__).parent


@pytest.mark.costly
@pytest.mark.full
def test_state_is_tracked_in_an_installed_application(tmp_path):
    names = ("test_step_state.py", "test_step_state_conflicts.py")
    shop = {f"shop/{name}": (HERE / name).read_text().replace("tests.runs.", "shop.") for name in names}
    # The classes move to another package than the workflows.
    classes, start, tests = shop["shop/test_step_state.py"].partition("\nOBJECTS = ")
    shop |= {
        "shop/__init__.py": "",
        "shop/test_step_state.py": f"from models import *\nfrom models import _warn_once{start}{tests}",
    }
    models = {"models/__init__.py": classes}
    site = install_wheels(tmp_path, app=shop | models)
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-c", HERE.parents[1] / "pyproject.toml", "--rootdir", site]
    done = subprocess.run(
        [*command, "--confcutdir", site, "-p", "tests.conftest", site / "shop"],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (site, HERE.parents[1])))},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-2000:]
    assert "skipped" not in done.stdout
