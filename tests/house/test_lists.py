"""The hand-written lists of errors, events and scripts are complete."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

from streammesh import errors
from streammesh.wire.event_types import EVENTS

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"


def rows(page: str, head: str) -> list[list[str]]:
    """The cells of the table in a page of the reference that begins with ``head``."""
    text = (REFERENCE / page).read_text(encoding="utf-8")
    table = text[text.index(f"| {head} |") :].partition("\n\n")[0]
    return [[cell.strip() for cell in row.strip("|").split("|")] for row in table.splitlines()[2:]]


def test_every_error_is_in_the_table_under_its_own() -> None:
    told = {kind: re.findall(r"`(\w+)`", cell) for kind, cell in rows("errors.md", "Error")}
    for kind in vars(errors).values():
        if not inspect.isclass(kind) or not issubclass(kind, errors.MeshError) or kind is errors.MeshError:
            continue
        assert kind.__name__ in errors.__all__
        branch = next(one for one in kind.__mro__ if one.__bases__[0] is errors.MeshError)
        row = next(row for row in told if f"`{branch.__name__}`" in row)
        assert kind is branch or kind.__name__ in told[row], kind.__name__


def test_every_event_that_a_script_writes_is_in_the_list_of_types() -> None:
    """And no other one. A type that a script puts together, such as `run.<verb>`, is known by its beginning."""
    lua = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "streammesh" / "lua").rglob("*.lua"))
    written = set(re.findall(r"\b(?:vote_)?event\('([\w.]+)'", lua))
    made = {kind for kind in written if kind.endswith(".")}
    assert written - made <= set(EVENTS)
    assert {kind for kind in EVENTS if kind.partition(".")[0] + "." not in made} <= written


def test_every_script_is_in_the_tables_of_states_or_in_the_readme_of_the_scripts() -> None:
    pages = (ROOT / "docs" / "reference" / "states.md", ROOT / "streammesh" / "lua" / "README.md")
    told = {word for page in pages for word in re.findall(r"\w+", page.read_text(encoding="utf-8"))}
    scripts = {path.stem for path in (ROOT / "streammesh" / "lua").glob("*.lua")}
    assert scripts <= told
