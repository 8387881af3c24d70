"""Each name that the last release's user docs show still exists, or the changelog lists it as a breaking change."""

from __future__ import annotations

import json
import re

import pytest

from tests.releases import public_surface
from tests.releases.release_code import HERE, PREVIOUS_RELEASE, ROOT

RELEASED = json.loads((HERE / "surface" / f"{PREVIOUS_RELEASE}.json").read_text())
CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def unannounced(missing, changelog=CHANGELOG) -> list[str]:
    """The names that no single entry of the newest release's breaking changes spells out in code."""
    section = re.search(r"^### Breaking changes\n(.*?)(?=^###? |\Z)", changelog.split("\n## ")[1], re.M | re.S)
    entries = re.split(r"^(?:- |#### |\| )", section[1], flags=re.M) if section else []
    named = [set(re.findall(r"[\w-]+", " ".join(re.findall("`[^`]+`", entry)))) for entry in entries]

    def words(name):
        return set(re.findall(r"[\w-]+", re.sub(r"^[\w.]+:|^streammesh |\((position|new required) .*", "", name)))

    return sorted(name for name in missing if not any(words(name) <= entry for entry in named))


def test_documented_python_names_and_arguments_exist_or_are_announced():
    assert unannounced(public_surface.python_breaks(RELEASED["python"])) == []


@pytest.mark.parametrize(
    "method", ["Mesh.enqueue", "Mesh.call", "Mesh.start", "Run.call", "Run.child", "Run.auction", "Run.step"]
)
def test_a_new_option_that_could_shadow_a_payload_field_is_announced(method):
    """These methods pass unknown keywords to user code, so a new option breaks every handler with such a parameter."""
    path = f"streammesh:{method}"
    options = public_surface.signature(public_surface.resolve(path))["keywords"]
    assert unannounced(f"{path}({name})" for name in set(options) - set(RELEASED["python"][path]["keywords"])) == []


@pytest.mark.parametrize("kind", public_surface.LISTS)
def test_documented_commands_routes_fixtures_and_extras_exist_or_are_announced(kind):
    assert RELEASED[kind]
    assert unannounced(set(RELEASED[kind]) - set(public_surface.LISTS[kind]())) == []


def test_documented_metrics_exist_or_are_announced(url, namespace):
    assert unannounced(set(RELEASED["metrics"]) - set(public_surface.metrics(url, namespace))) == []


def test_documented_variables_exist_or_are_announced():
    current = public_surface.variables((ROOT / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8"))
    assert unannounced(set(RELEASED["variables"]) - current) == []


def test_a_missing_name_needs_its_own_entry_under_the_breaking_changes_of_the_newest_release():
    changelog = (
        "# Changelog\n\n## 2\n\n### Breaking changes\n\n- `Mesh.old` is gone.\n| `Run` and `run ls --all` | gone |\n\n"
        "### Added\n\n- `Mesh.new`\n\n## 1\n\n### Breaking changes\n\n- `Mesh.older`\n"
    )
    announced = ["streammesh:Mesh.old", "streammesh run ls --all"]
    others = ["streammesh task ls --all", "streammesh:Mesh.new", "streammesh:Mesh.older", "streammesh:Run.old"]
    assert unannounced([*announced, *others], changelog) == others
    assert [*public_surface.python_breaks({"streammesh:Mesh.old": None})] == ["streammesh:Mesh.old"]
