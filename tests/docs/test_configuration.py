"""docs/reference/configuration.md lists exactly the variables, URL options and defaults that the code has."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest

from ops.reference import REFERENCE
from streammesh import Agent, Mesh, sync
from streammesh.client.settings import from_env
from streammesh.store.topology import topology_url

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8")
VARIABLE = r"\b(?:_?STREAMMESH|ASK_WRITER)_[A-Z_]*[A-Z]\b(?!_)"


def table(heading: str) -> dict[str, list[str]]:
    """Name -> the other cells of its row, for the tables under a heading."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n## ")[0]
    rows = [[cell.strip() for cell in row.split("|")[1:-1]] for row in re.findall(r"^\| `.*", section, re.MULTILINE)]
    return {
        name: [cell.strip("`") for cell in cells] for first, *cells in rows for name in re.findall("`(.+?)`", first)
    }


def source(*patterns: str) -> str:
    return "\n".join(path.read_text(encoding="utf-8") for pattern in patterns for path in ROOT.glob(pattern))


def test_every_environment_variable_is_listed() -> None:
    code = source("streammesh/**/*.py", "workers/**/*.py", "compose.yaml", "tests/support/servers.py")
    used = {*re.findall(VARIABLE, code), *re.findall(r'(?:environ\.get\(|environ\[|envvar=)"(\w+)"', code)}
    # These set a command-line option by the general rule, or belong to Python.
    generic = {name for name in used if re.match(r"STREAMMESH_(WEB|AGENT)_|PYTHON", name)}
    assert set(table("Environment variables")) - generic == used - generic


def test_documented_environment_variable_defaults_match_the_code() -> None:
    listed = {name: cells[0] for name, cells in table("Environment variables").items()}
    switches = ("STREAMMESH_NAMESPACE", "STREAMMESH_UNSAFE", "STREAMMESH_TRACING")
    assert from_env({name: listed[name] for name in switches}) == from_env({})
    assert f"the URL is `{from_env({}).url}`" in PAGE
    for name, default in re.findall(r"\$\{(STREAMMESH_\w+):-([^}]+)\}", source("compose.yaml")):
        assert default in listed[name].split("` or `"), name


def test_every_url_option_is_listed_and_accepted() -> None:
    code = source("streammesh/store/**/*.py")
    own = {*re.findall(r'without_option\(\w+, "(\w+)"\)', code), *re.findall(r"\bssl_(?!context)[a-z_]+", code)}
    listed = table("URL options").keys()
    assert listed == {*own, *topology_url._SENTINEL_OPTIONS, "map", "port", "db"}
    assert {"durability", "credential_provider"} <= own
    for _, (example, _) in table("URL formats").items():
        Mesh.connect(example)


@pytest.mark.parametrize(
    ("page", "heading", "function"),
    [
        ("client.md", "Mesh.connect", Mesh.connect),
        ("client.md", "Mesh.connect", sync.Mesh.connect),
        ("agents.md", "class Agent", Agent),
        ("agents.md", "Agent.run", Agent("shop").run),
    ],
)
def test_every_argument_is_listed_with_its_default(page: str, heading: str, function) -> None:
    assert f"(api/{page}#{heading.lower().replace('.', '').replace(' ', '-')})" in PAGE
    section = (REFERENCE / "api" / page).read_text(encoding="utf-8").partition(f"# {heading}\n")[2]
    listed = re.findall(r"^    (\w+): .+?(?: = (.+))?,$", section.split("```")[1], re.MULTILINE)
    parameters = inspect.signature(function).parameters.values()
    assert dict(listed) == {one.name: "" if one.default is one.empty else repr(one.default) for one in parameters}
