"""A worker process imports the `--app` module before the handler's module."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from streammesh.sync import Mesh

TASKS = """
import sys
{imports}
from streammesh import Agent

agent = Agent("tasks")

@agent.capability("report", isolation={isolation!r}, memory={memory}, retries=1)
def report() -> bool:
    return "worker" in sys.modules
"""
DJANGO = "import django; django.setup()"
MODEL = "from shop.models import Order"
BINDS_A_PORT = "import os; assert 'STREAMMESH_WORKER' not in os.environ, 'the port is in use'"


@pytest.mark.parametrize(
    ("setup", "imports", "isolation", "memory", "has_app"),
    [
        (DJANGO, MODEL, "process", None, True),
        (DJANGO, MODEL, "rq", None, True),
        (DJANGO, MODEL, "process", 2**32, True),
        ("", "", "process", None, True),
        ("", "", "process", 2**32, False),
        (BINDS_A_PORT, "", "process", None, False),
    ],
    ids=["django", "django-rq", "django-memory", "plain", "plain-memory", "app-fails"],
)
def test_an_isolated_handler_runs_after_the_setup_of_its_app(
    url, namespace, tmp_path, setup, imports, isolation, memory, has_app
):
    (tmp_path / "shop").mkdir()
    for name, text in {
        "settings.py": "INSTALLED_APPS = ['shop']",
        "shop/__init__.py": "",
        "shop/models.py": "from django.db import models\nclass Order(models.Model): ...",
        "shop/tasks.py": TASKS.format(imports=imports, isolation=isolation, memory=memory),
        "worker.py": f"{setup}\nfrom shop.tasks import agent",
    }.items():
        (tmp_path / name).write_text(text)
    with Mesh.connect(url, namespace=namespace) as mesh:
        task = mesh.enqueue("report")
        done = subprocess.run(
            [sys.executable, "-m", "streammesh", "-u", url, "-N", namespace, "agent", "--app", "worker", "--burst"],
            cwd=tmp_path,
            env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
        )
        assert (task.record().state, task.record().result) == ("succeeded", has_app), done.stderr
    assert ("the port is in use" in done.stderr) == (setup == BINDS_A_PORT)
