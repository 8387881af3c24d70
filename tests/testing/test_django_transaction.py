"""Handlers work inside the transaction of a Django test. The cases are in `django_project/cases.py`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.postgres import Postgres, find_program

PLUGINS = ("-p", "pytest_django.plugin", "-p", "streammesh.testing.plugin")


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_the_tests_of_a_django_application_pass(database, tmp_path, url):
    shutil.copytree(Path(__file__).with_name("django_project"), tmp_path, dirs_exist_ok=True)
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PORT": ""}
    with ExitStack() as stack:
        if database == "postgresql":
            if find_program("postgres") is None:
                pytest.skip("needs PostgreSQL; run .ci/install")
            environment["PORT"] = str(stack.enter_context(Postgres()).port)
        command = [sys.executable, "-m", "pytest", *PLUGINS, "--ds=settings", f"--mesh-url={url}", "cases.py"]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 9 passed" in done.stdout
