"""The declarations agree with the facts: dependencies, version, files of the wheel, commands that can be run."""

from __future__ import annotations

import os
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

import streammesh
from tests.house import rules as architecture

ROOT = Path(__file__).resolve().parents[2]
# cronsim: every agent fires schedules, so every agent reckons when; it is small and drags nothing in.
CORE = {"redis", "hiredis", "orjson", "tenacity", "click", "anyio", "cronsim", "tzdata"}
#: These extras are not part of `all`.
ADAPTER_EXTRAS = {name.replace("_", "-") for name in architecture.ADAPTERS}
NOT_IMPORTED = {
    "tzdata": "zones for zoneinfo, where the system has none",
    "dbos": "only ops/bench measures beside it",
}


@pytest.fixture(scope="module")
def project() -> dict[str, Any]:
    declared: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return declared


def names(requirements: list[str]) -> set[str]:
    return {re.match(r"[\w-]+", requirement)[0] for requirement in requirements}  # type: ignore[index]


def test_the_core_install_stays_small(project: dict[str, Any]) -> None:
    assert names(project["dependencies"]) == CORE


def test_every_distribution_that_is_imported_is_declared_and_the_other_way_round(project: dict[str, Any]) -> None:
    extras = {
        extra: wanted
        for extra, wanted in project["optional-dependencies"].items()
        if extra not in {"all", "dev", *ADAPTER_EXTRAS}
    }
    declared = names(project["dependencies"]) | {name for wanted in extras.values() for name in names(wanted)}
    imported_as = {
        "opentelemetry-api": "opentelemetry",
        "a2a-sdk": "a2a",
        "protobuf": "google",
        "mcp-types": "mcp_types",
    }
    declared = {imported_as.get(name, name) for name in declared}
    doors = set(architecture.DOORS) - {"pytest"}  # the plugin runs inside pytest
    assert doors <= declared
    assert declared - doors == {"streammesh", *NOT_IMPORTED}


def test_all_and_dev_leave_nothing_out(project: dict[str, Any]) -> None:
    extras = project["optional-dependencies"]
    [everything] = extras["all"]
    assert set(re.findall(r"[\w-]+", everything)) == {"streammesh", *extras} - {"all", "dev", "bench"} - ADAPTER_EXTRAS
    assert {name for wanted in extras["dev"] for name in re.findall(r"[\w-]+", wanted)} >= ADAPTER_EXTRAS
    assert "streammesh[all]" in extras["dev"]


def test_time_zones_need_no_system_files(project: dict[str, Any]) -> None:
    assert any(re.fullmatch(r"tzdata>=[\d.]+", wanted) for wanted in project["dependencies"])


def test_no_install_hint_asks_pip_for_the_bare_name() -> None:
    """The project is not on PyPI, so its name could resolve to someone else's package."""
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("streammesh/**/*.py")]
    bare = re.compile(r"pip install (?:--\S+ )*['\"]?streammesh(?:\[[\w,]+\])?(?![\w\[]| @)")
    assert [str(file) for file in files if bare.search(file.read_text(encoding="utf-8"))] == []


def test_the_version_is_one_and_the_same(project: dict[str, Any]) -> None:
    assert streammesh.__version__ == project["version"]


def test_the_changelog_starts_with_the_current_version() -> None:
    versions = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert versions[0] == streammesh.__version__
    assert len(set(versions)) == len(versions)


def test_the_package_says_that_it_is_typed_and_carries_its_scripts() -> None:
    package = Path(streammesh.__file__).parent
    assert (package / "py.typed").exists()
    assert list((package / "lua").glob("task_*.lua"))


@pytest.mark.parametrize(
    "command", ["ops/bootstrap", "ops/test", "ops/release", "ops/demo", "ops/site", ".ci/install", ".ci/run"]
)
def test_commands_can_be_run(command: str) -> None:
    assert os.access(ROOT / command, os.X_OK)


def test_every_public_name_is_there_when_it_is_asked_for() -> None:
    """The names are loaded on first use, so that a misspelt one would be noticed by its first user."""
    assert all(getattr(streammesh, name) is not None for name in streammesh.__all__)
    assert sorted(streammesh.__all__) == streammesh.__all__
    with pytest.raises(AttributeError, match="nothing"):
        _ = streammesh.nothing
