"""The package metadata matches the code: dependencies, version, wheel contents and executable scripts."""

from __future__ import annotations

import os
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

import streammesh
from tests.conventions import rules as architecture

ROOT = Path(__file__).resolve().parents[2]
# cronsim is a core dependency because every agent fires schedules. It is small and has no dependencies.
CORE = {"redis", "hiredis", "orjson", "tenacity", "click", "anyio", "cronsim", "tzdata", "jsonschema", "referencing"}
#: These extras are not part of `all`.
ADAPTER_EXTRAS = {name.replace("_", "-") for name in architecture.ADAPTERS}
NOT_IMPORTED = {
    "tzdata": "time zones for zoneinfo on systems that have none",
    "dbos": "only used for a comparison in ops/bench",
}


@pytest.fixture(scope="module")
def project() -> dict[str, Any]:
    declared: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return declared


def names(requirements: list[str]) -> set[str]:
    return {re.match(r"[\w-]+", requirement)[0] for requirement in requirements}  # type: ignore[index]


def test_required_dependencies_match_the_approved_list(project: dict[str, Any]) -> None:
    assert names(project["dependencies"]) == CORE


def test_declared_dependencies_match_the_imported_packages(project: dict[str, Any]) -> None:
    extras = {
        extra: wanted
        for extra, wanted in project["optional-dependencies"].items()
        if extra not in {"all", "demo", "dev", "test", *ADAPTER_EXTRAS}
    }
    declared = names(project["dependencies"]) | {name for wanted in extras.values() for name in names(wanted)}
    imported_as = {
        "opentelemetry-api": "opentelemetry",
        "a2a-sdk": "a2a",
        "pyjwt": "jwt",
        "protobuf": "google",
        "mcp-types": "mcp_types",
        "jsonschema-rs": "jsonschema_rs",
    }
    declared = {imported_as.get(name, name) for name in declared}
    imported = set(architecture.ALLOWED_IMPORTERS) - {"pytest"}  # the plugin runs inside pytest
    imported -= {"sqlalchemy", "django"}  # used only if the application has them
    imported -= {"typing_extensions"}  # only type checkers import it
    assert imported <= declared
    assert declared - imported == {"streammesh", *NOT_IMPORTED}


def test_all_and_dev_extras_include_the_other_extras(project: dict[str, Any]) -> None:
    extras = project["optional-dependencies"]
    [everything] = extras["all"]
    assert (
        set(re.findall(r"[\w-]+", everything))
        == {"streammesh", *extras} - {"all", "demo", "dev", "test", "bench"} - ADAPTER_EXTRAS
    )
    assert {name for wanted in extras["dev"] for name in re.findall(r"[\w-]+", wanted)} >= ADAPTER_EXTRAS
    assert "streammesh[all]" in extras["dev"]


def test_time_zones_need_no_system_files(project: dict[str, Any]) -> None:
    assert any(re.fullmatch(r"tzdata>=[\d.]+", wanted) for wanted in project["dependencies"])


def test_no_doc_or_message_suggests_installing_streammesh_from_pypi() -> None:
    """The project is not on PyPI, so its name could resolve to someone else's package."""
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("streammesh/**/*.py")]
    bare = re.compile(r"pip install (?:--\S+ )*['\"]?streammesh(?:\[[\w,]+\])?(?![\w\[]| @)")
    assert [str(file) for file in files if bare.search(file.read_text(encoding="utf-8"))] == []


def test_package_version_matches_pyproject(project: dict[str, Any]) -> None:
    assert streammesh.__version__ == project["version"]


def test_the_changelog_starts_with_the_current_version() -> None:
    versions = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert versions[0] == streammesh.__version__
    assert len(set(versions)) == len(versions)


def test_package_includes_py_typed_and_the_lua_scripts() -> None:
    package = Path(streammesh.__file__).parent
    assert (package / "py.typed").exists()
    assert list((package / "lua").glob("task_*.lua"))


@pytest.mark.parametrize(
    "command",
    [
        *(f"ops/{name}" for name in ("bootstrap", "test", "repeat", "release", "soak", "demo", "site")),
        ".ci/install",
        ".ci/run",
    ],
)
def test_project_scripts_are_executable(command: str) -> None:
    assert os.access(ROOT / command, os.X_OK)


def test_every_public_name_can_be_loaded() -> None:
    """Names are loaded lazily, so without this test a user would be the first to find a misspelled name."""
    assert all(getattr(streammesh, name) is not None for name in streammesh.__all__)
    assert sorted(streammesh.__all__) == streammesh.__all__
    with pytest.raises(AttributeError, match="nothing"):
        _ = streammesh.nothing
