"""The reference lists of errors, events and scripts are complete."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

from streammesh import errors
from streammesh.wire.event_types import EVENTS

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"


def test_every_error_is_documented_under_its_base_class() -> None:
    branches = (REFERENCE / "errors.md").read_text(encoding="utf-8").split("\n- ")[1:]
    documented = {text.split("`")[1]: re.findall(r"^ +- `(\w+)`:", text, re.MULTILINE) for text in branches}
    for kind in vars(errors).values():
        if not inspect.isclass(kind) or not issubclass(kind, errors.MeshError) or kind is errors.MeshError:
            continue
        assert kind.__name__ in errors.__all__
        branch = next(one for one in kind.__mro__ if one.__bases__[0] is errors.MeshError)
        subclasses = documented[branch.__name__]
        assert kind is branch or kind.__name__ in subclasses, kind.__name__


def test_event_type_list_matches_the_events_that_scripts_write() -> None:
    """An event type that a script builds dynamically, such as `run.<verb>`, is matched by its prefix."""
    lua = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "streammesh" / "lua").rglob("*.lua"))
    written = set(re.findall(r"\b(?:vote_)?event\('([\w.]+)'", lua))
    made = {kind for kind in written if kind.endswith(".")}
    assert written - made <= set(EVENTS)
    assert {kind for kind in EVENTS if kind.partition(".")[0] + "." not in made} <= written


def test_every_script_is_documented_in_the_lua_readme() -> None:
    documented = set(re.findall(r"\w+", (ROOT / "streammesh" / "lua" / "README.md").read_text(encoding="utf-8")))
    scripts = {path.stem for path in (ROOT / "streammesh" / "lua").glob("*.lua")}
    assert scripts <= documented
