"""The source tree satisfies every rule, and every rule detects a violation."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conventions import rules
from tests.conventions.rules import RULES

ROOT = Path(__file__).resolve().parents[2]
Rule = Callable[[Path], list[str]]

SCRIPT = "streammesh/lua/task_claim.lua"
QUICK_PART = "streammesh/lua/quick/task_claim.lua"
VALID_TREE = {
    "streammesh/__init__.py": 'from streammesh.errors import MeshError\n\n__all__ = ["MeshError"]\n',
    "streammesh/errors.py": 'class MeshError(Exception):\n    """Any."""\n\n    def why(self): "Why."\n',
    "streammesh/wire/__init__.py": "",
    "streammesh/wire/keys.py": "from streammesh import errors\n",
    "streammesh/store/__init__.py": "",
    "streammesh/store/store.py": "import redis\nfrom streammesh import errors\nfrom streammesh.wire import keys\n",
    "streammesh/tasks/__init__.py": "",
    "streammesh/tasks/queue.py": (
        "from streammesh.store.store import Store\nfrom streammesh.tasks import record\n\nclass Tasks:\n"
        '    def claim(self): return "task_claim"\n\n__all__ = ["Tasks"]\n'
    ),
    "streammesh/tasks/record.py": "TABLE = {1:  2}  # fmt: skip\n",
    "streammesh/scheduling/timers.py": "",
    "streammesh/client/settings.py": "import os\n\ndef from_env(): return os.environ\n",
    "streammesh/agent/lifecycle.py": "from streammesh.agent.liveness import sweep\n",
    "streammesh/agent/liveness/sweep.py": "from streammesh.agent.claiming import claimer\n",
    "streammesh/agent/claiming/claimer.py": "",
    "streammesh/cli/__init__.py": "import os\nimport click\nfrom streammesh.cli import shown\nprint(os.environ)\n",
    "streammesh/cli/shown.py": "from streammesh.tasks import queue\n",
    "streammesh/integrations/django.py": "import django\nfrom streammesh import MeshError\n",
    "streammesh/lua/lib/core.lua": "local function text() end\n",
    "streammesh/lua/lib/streams.lua": "local function ack() text() end\n",
    QUICK_PART: "-- When ARGV[1]\n-- Uses streams\nack()\n",
    "docs/tasks.md": "from streammesh import MeshError\n",
    SCRIPT: (
        "#!lua flags=allow-oom\n-- Claims.\n-- KEYS 1 stream\n-- ARGV 1 agent\n-- Returns 'ok'\n"
        "-- Called by tasks.queue.Tasks.claim\n-- Uses streams\nack()\nreturn 'ok'\n"
    ),
    "workers/echo.py": "import json\nfrom streammesh import MeshError\nfrom workers.text import words\n",
    "ops/demo.py": "import streammesh.store.store\n",
}

#: For each rule, edits that violate it: (file, text to replace or "" to append, new text).
VIOLATIONS: dict[Rule, list[tuple[str, str, str]]] = {
    rules.imports_follow_the_layer_order: [
        ("streammesh/errors.py", "", "from streammesh.store.store import Store\n"),
        ("streammesh/errors.py", "", "def late():\n    import streammesh.tasks.queue\n"),
        ("streammesh/errors.py", "", "if TYPE_CHECKING:\n    from streammesh import cli\n"),
        ("streammesh/scheduling/timers.py", "", "from streammesh.tasks import queue\n"),
        ("streammesh/tasks/queue.py", "", "from streammesh import MeshError\n"),
        ("streammesh/tasks/queue.py", "", "import streammesh\n"),
        ("streammesh/newcomer.py", "", "import json\n"),
        ("streammesh/agent/claiming/claimer.py", "", "from streammesh.agent.liveness import sweep\n"),
        ("streammesh/agent/liveness/sweep.py", "", "from streammesh.agent import lifecycle\n"),
    ],
    rules.modules_have_no_import_cycles: [
        ("streammesh/tasks/record.py", "", "from streammesh.tasks import queue\n"),
    ],
    rules.pure_modules_import_only_pure_modules: [
        ("streammesh/wire/keys.py", "", "from streammesh.store.store import Store\n"),
        ("streammesh/gossip/state.py", "", "from streammesh.store import store\n"),
    ],
    rules.third_party_imports_are_in_allowed_modules: [
        ("streammesh/tasks/queue.py", "", "import redis.asyncio\n"),
        ("streammesh/tasks/queue.py", "", "from click import echo\n"),
        ("streammesh/store/store.py", "", "import requests\n"),
        ("streammesh/integrations/django.py", "", "import pydantic_ai\n"),
    ],
    rules.workers_use_the_public_interface_only: [
        ("workers/echo.py", "", "from streammesh.store.store import Store\n"),
        ("workers/echo.py", "", "from streammesh import Store\n"),
        ("workers/echo.py", "", "import redis\n"),
    ],
    rules.adapters_use_only_public_names: [
        ("streammesh/integrations/django.py", "", "from streammesh.store.store import Store\n"),
        ("streammesh/integrations/django.py", "", "run._commands.path('step')\n"),
    ],
    rules.only_allowed_modules_use_interpreter_internals: [
        ("streammesh/tasks/queue.py", "", "import ctypes\n"),
        ("streammesh/tasks/queue.py", "", "gc.get_objects()\n"),
        ("streammesh/tasks/queue.py", "", "asyncio.tasks._all_tasks\n"),
    ],
    rules.class_names_are_unique: [("streammesh/wire/keys.py", "", "class Tasks: ...\n")],
    rules.pickle_and_eval_are_not_used: [
        ("streammesh/tasks/queue.py", "", "import pickle\n"),
        ("workers/echo.py", "", "from marshal import loads\n"),
        ("ops/demo.py", "", "eval('1')\n"),
    ],
    rules.only_allowed_modules_read_the_environment: [
        ("streammesh/tasks/queue.py", "", "import os\nos.environ['A']\n"),
        ("streammesh/tasks/queue.py", "", "from os import getenv\n"),
        ("streammesh/client/settings.py", "", "URL = os.environ['A']\n"),
    ],
    rules.scripts_document_their_arguments_and_callers: [
        (SCRIPT, "#!lua", "-- lua"),
        (SCRIPT, "-- KEYS", "-- keys"),
        (SCRIPT, "-- ARGV", "-- argv"),
        (SCRIPT, "-- Returns", "--"),
        (SCRIPT, "-- Called by", "--"),
        (SCRIPT, "s.claim", "s.take"),
        (SCRIPT, "by tasks.queue", "by tasks.gone"),
        ("streammesh/tasks/queue.py", '"task_claim"', '"task_settle"'),
    ],
    rules.dunder_all_matches_the_defined_names: [
        ("streammesh/__init__.py", '"MeshError"', '"MeshError", "Mesh"'),
        ("streammesh/__init__.py", '"MeshError"', ""),
        ("streammesh/__init__.py", "__all__", "_all"),
        ("streammesh/tasks/queue.py", '["Tasks"]', '["Tasks", "Store"]'),
    ],
    rules.scripts_declare_the_libraries_they_use: [
        (SCRIPT, "-- Uses streams", "--"),
        (SCRIPT, "ack()", ""),
        ("streammesh/lua/lib/core.lua", "end", "ack() end"),
        (QUICK_PART, "-- Uses streams", "--"),
    ],
    rules.quick_parts_have_a_script_and_one_condition: [
        (QUICK_PART, "-- When", "-- If"),
        ("streammesh/lua/quick/task_other.lua", "", "-- When ARGV[1]\n"),
    ],
    rules.lines_fit_the_width_limit: [("ops/demo.py", "", f"#{'x' * 120}\n"), (SCRIPT, "", f"--{'x' * 119}\n")],
    rules.fmt_skip_is_used_only_for_tables: [("ops/demo.py", "", "f(1,  2)  # fmt: skip\n")],
    rules.public_names_have_docstrings: [
        ("streammesh/errors.py", '"""Any."""', "pass"),
        ("streammesh/errors.py", '"Why."', "..."),
    ],
    rules.documents_use_the_public_interface_only: [("docs/tasks.md", "streammesh import", "streammesh.store import")],
}


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_source_tree_passes_every_convention_check(rule: Rule) -> None:
    assert rule(ROOT) == []


def test_import_rules_name_only_existing_packages_and_imports() -> None:
    """A stale entry would let a future module pass unnoticed."""
    found = {module for module, _, _ in rules.modules(ROOT)}
    assert set().union(*rules.LAYERS) == {module.partition(".")[0] for module in found}
    imported = {
        (target.partition(".")[0], module)
        for module, _, tree in rules.modules(ROOT)
        for _, target in rules.imports(tree)
    }
    for package, importers in rules.ALLOWED_IMPORTERS.items():
        # Adapters have their own list, ADAPTERS.
        used = {module for name, module in imported if name == package and not module.startswith("integrations.")}
        assert {rules.within(module, importers) for module in used} == importers, package


@pytest.fixture
def valid_tree(tmp_path: Path) -> Path:
    for name, text in VALID_TREE.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return tmp_path


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_every_convention_check_accepts_a_valid_source_tree(rule: Rule, valid_tree: Path) -> None:
    assert rule(valid_tree) == []


@pytest.mark.parametrize(
    ("rule", "name", "old", "new"),
    [(rule, *one) for rule, several in VIOLATIONS.items() for one in several],
    ids=[f"{rule.__name__}-{n}" for rule, several in VIOLATIONS.items() for n in range(len(several))],
)
def test_every_convention_check_detects_an_example_violation(
    rule: Rule, name: str, old: str, new: str, valid_tree: Path
) -> None:
    path = valid_tree / name
    before = path.read_text() if path.exists() else ""
    assert old in before
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(before.replace(old, new, 1) if old else before + new)
    assert len(rule(valid_tree)) >= 1


def test_every_convention_check_has_an_example_violation() -> None:
    assert set(VIOLATIONS) == set(RULES)
