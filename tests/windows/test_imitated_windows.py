"""Clients and tests work without the functions and modules that Windows lacks."""

import ast
import errno
import io
import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.conventions import rules
from tests.windows.imitation.like_windows import MISSING_MODULES, is_missing

HERE = Path(__file__).parent
ROOT = HERE.parents[1]

#: The functions of these modules run only in agent processes, worker processes or with the embedded server.
POSIX_ONLY = [
    "agent.process",
    "cli.supervisor",
    "isolation",
    "migration.layout1",
    "rq.work",
    "runtime.forced_exit",
    "runtime.recycling",
    "runtime.user_forks",
    "store.embedded",
]
#: Other uses of what Windows lacks. Add one only if it is guarded, or if only an agent process reaches it.
GUARDED = {
    "posix_features: os.register_at_fork",
    "runs.engine.cpython.thread_interrupt: signal.pthread_kill",
}
#: The first is the program of an RQ worker process. The others take seconds to import their libraries.
NOT_IMPORTED = [
    "__main__",
    "rq.work",
    "gateway.a2a",
    "gateway.mcp",
    "gateway.outbound",
    "integrations.openai_agents",
    "integrations.pydantic_ai",
]


def python(*arguments: str) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONIOENCODING"}
    environment |= {"PYTHONPATH": f"{HERE / 'imitation'}:{ROOT}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    # `env` prevents a fork of the prepared interpreter, which has already imported streammesh.
    done = subprocess.run(
        ["env", sys.executable, *arguments], cwd=HERE / "project", env=environment, capture_output=True, timeout=240
    )
    assert done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")


def test_only_known_places_use_what_windows_lacks():
    found = set()
    for module, _, tree in rules.modules(ROOT):
        if rules.within(module, POSIX_ONLY):
            continue
        attributes = (node for node in rules.nodes(tree) if isinstance(node, ast.Attribute))
        used = [f"{node.value.id}.{node.attr}" for node in attributes if isinstance(node.value, ast.Name)]
        imported = [name for _, name in rules.imports(tree)]
        found |= {f"{module}: {name}" for name in imported if name.partition(".")[0] in MISSING_MODULES}
        for name in (*used, *imported):
            owner, _, attribute = name.partition(".")
            if attribute and (owner in imported or name in imported) and is_missing(owner, attribute.partition(".")[0]):
                found.add(f"{module}: {name}")
    assert found == GUARDED, "Windows lacks these; see streammesh/posix_features.py"


@pytest.mark.parametrize(("closed", "code"), [(True, 0), (False, 1)])
def test_einval_is_no_error_only_if_the_reader_has_closed_the_pipe(monkeypatch, closed, code):
    def fail(*_, **__):
        raise OSError(errno.EINVAL, "Invalid argument")

    class Pipe(io.StringIO):
        flush = fail if closed else io.StringIO.flush

    main = import_module("streammesh.cli.main")
    monkeypatch.setattr(main, "HAS_POSIX", False)
    monkeypatch.setattr(main.root, "main", fail)
    monkeypatch.setattr(sys, "stdout", Pipe())
    assert main.run([]) == code


@pytest.mark.costly
@pytest.mark.full
def test_every_module_can_be_imported():
    names = [module for module, _, _ in rules.modules(ROOT) if not rules.within(module, [*NOT_IMPORTED, "__init__"])]
    imports = "\n".join(f"import streammesh.{name}" for name in names)
    setup = "from django.conf import settings; settings.configure()"
    python("-c", f"{setup}\n{imports}\nassert not streammesh.posix_features.HAS_POSIX")


@pytest.mark.costly
@pytest.mark.full
def test_a_project_uses_the_clients_commands_and_fixtures(url):
    plugins = "-panyio.pytest_plugin", "-pstreammesh.testing.plugin"
    python("-m", "pytest", *plugins, "-c", "pytest.ini", "shop_tests.py", "--mesh-url", url)
