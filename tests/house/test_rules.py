"""The tree has the shape that it says, and each rule notices when it has not."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.house import rules
from tests.house.rules import RULES

ROOT = Path(__file__).resolve().parents[2]
Rule = Callable[[Path], list[str]]

SCRIPT = "streammesh/lua/task_claim.lua"
SOUND = {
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
    "docs/tasks.md": "from streammesh import MeshError\n",
    SCRIPT: (
        "#!lua flags=allow-oom\n-- Claims.\n-- KEYS 1 stream\n-- ARGV 1 agent\n-- Returns 'ok'\n"
        "-- Called by tasks.queue.Tasks.claim\n-- Uses streams\nack()\nreturn 'ok'\n"
    ),
    "workers/echo.py": "import json\nfrom streammesh import MeshError\nfrom workers.text import words\n",
    "ops/demo.py": "import streammesh.store.store\n",
}

#: rule -> what breaks it: (file, text in it or "" for its end, what is put there instead)
BREAKS: dict[Rule, list[tuple[str, str, str]]] = {
    rules.imports_go_down_only: [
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
    rules.files_import_each_other_in_no_circle: [
        ("streammesh/tasks/record.py", "", "from streammesh.tasks import queue\n"),
    ],
    rules.pure_parts_know_no_server: [
        ("streammesh/wire/keys.py", "", "from streammesh.store.store import Store\n"),
        ("streammesh/gossip/state.py", "", "from streammesh.store import store\n"),
    ],
    rules.other_distributions_come_in_by_their_door: [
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
    rules.interpreter_internals_are_fenced: [
        ("streammesh/tasks/queue.py", "", "import ctypes\n"),
        ("streammesh/tasks/queue.py", "", "gc.get_objects()\n"),
        ("streammesh/tasks/queue.py", "", "asyncio.tasks._all_tasks\n"),
    ],
    rules.class_names_are_unique: [("streammesh/wire/keys.py", "", "class Tasks: ...\n")],
    rules.files_are_named_for_what_they_hold: [
        ("streammesh/tasks/utils.py", "", ""),
        ("tests/helpers/words.py", "", ""),
    ],
    rules.nothing_on_the_wire_is_executed: [
        ("streammesh/tasks/queue.py", "", "import pickle\n"),
        ("workers/echo.py", "", "from marshal import loads\n"),
        ("ops/demo.py", "", "eval('1')\n"),
    ],
    rules.the_environment_is_read_in_two_places: [
        ("streammesh/tasks/queue.py", "", "import os\nos.environ['A']\n"),
        ("streammesh/tasks/queue.py", "", "from os import getenv\n"),
        ("streammesh/client/settings.py", "", "URL = os.environ['A']\n"),
    ],
    rules.scripts_say_what_they_take_and_who_calls_them: [
        (SCRIPT, "#!lua", "-- lua"),
        (SCRIPT, "-- KEYS", "-- keys"),
        (SCRIPT, "-- ARGV", "-- argv"),
        (SCRIPT, "-- Returns", "--"),
        (SCRIPT, "-- Called by", "--"),
        (SCRIPT, "s.claim", "s.take"),
        (SCRIPT, "by tasks.queue", "by tasks.gone"),
        ("streammesh/tasks/queue.py", '"task_claim"', '"task_settle"'),
    ],
    rules.all_says_what_is_exported: [
        ("streammesh/__init__.py", '"MeshError"', '"MeshError", "Mesh"'),
        ("streammesh/__init__.py", '"MeshError"', ""),
        ("streammesh/__init__.py", "__all__", "_all"),
        ("streammesh/tasks/queue.py", '["Tasks"]', '["Tasks", "Store"]'),
    ],
    rules.scripts_name_the_files_whose_functions_they_call: [
        (SCRIPT, "-- Uses streams", "--"),
        (SCRIPT, "ack()", ""),
        ("streammesh/lua/lib/core.lua", "end", "ack() end"),
    ],
    rules.functions_are_short: [("streammesh/tasks/record.py", "", "def long():\n" + "    1\n" * 60)],
    rules.functions_take_few_parameters: [
        ("streammesh/tasks/record.py", "", "def f(a, b, c, d, e, f, g, h, i, j, k): ...\n")
    ],
    rules.sentences_begin_with_their_subject: [
        ("ops/demo.py", "", "# What it does.\n"),
        (SCRIPT, "-- Claims.", "-- Claims. Whoever asks gets it."),
    ],
    rules.lines_are_narrow: [("ops/demo.py", "", f"#{'x' * 120}\n"), (SCRIPT, "", f"--{'x' * 119}\n")],
    rules.only_tables_are_set_by_hand: [("ops/demo.py", "", "f(1,  2)  # fmt: skip\n")],
    rules.public_names_say_what_they_are: [
        ("streammesh/errors.py", '"""Any."""', "pass"),
        ("streammesh/errors.py", '"Why."', "..."),
    ],
    rules.documents_use_the_public_interface_only: [("docs/tasks.md", "streammesh import", "streammesh.store import")],
}


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
@pytest.mark.every_case
def test_the_tree_keeps_the_rule(rule: Rule) -> None:
    assert rule(ROOT) == []


def test_every_level_and_every_door_is_used() -> None:
    """A name that is left over from an earlier shape would let a later module slip in unseen."""
    found = {module for module, _, _ in rules.modules(ROOT)}
    assert set().union(*rules.LEVELS) == {module.partition(".")[0] for module in found}
    imported = {
        (target.partition(".")[0], module)
        for module, _, tree in rules.modules(ROOT)
        for _, target in rules.imports(tree)
    }
    for package, doors in rules.DOORS.items():
        # Adapters have their own list, ADAPTERS.
        used = {module for name, module in imported if name == package and not module.startswith("integrations.")}
        assert {rules.within(module, doors) for module in used} == doors, package


@pytest.fixture
def sound(tmp_path: Path) -> Path:
    for name, text in SOUND.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return tmp_path


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_a_sound_tree_breaks_no_rule(rule: Rule, sound: Path) -> None:
    assert rule(sound) == []


@pytest.mark.parametrize(
    ("rule", "name", "old", "new"),
    [(rule, *one) for rule, several in BREAKS.items() for one in several],
    ids=[f"{rule.__name__}-{n}" for rule, several in BREAKS.items() for n in range(len(several))],
)
def test_a_rule_notices_when_it_is_broken(rule: Rule, name: str, old: str, new: str, sound: Path) -> None:
    path = sound / name
    before = path.read_text() if path.exists() else ""
    assert old in before
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(before.replace(old, new, 1) if old else before + new)
    assert len(rule(sound)) >= 1


def test_every_rule_has_been_seen_to_break() -> None:
    assert set(BREAKS) == set(RULES)
