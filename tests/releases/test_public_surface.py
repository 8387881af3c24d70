"""Every name, argument, flag, route, variable and metric that a release offered is still there.

If a test here fails, restore the old spelling (see streammesh/deprecated.py). Do not edit the files in surface/.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.errors import ConfigError
from tests.releases import public_surface

RELEASES = {path.stem: json.loads(path.read_text()) for path in sorted(Path(__file__).parent.glob("surface/*.json"))}

#: Differences that break no call. test_deprecated_names.py makes these calls.
HARMLESS = {
    "streammesh:Mesh.runs(position 0: status)",
    "streammesh.sync:Mesh.runs(position 0: status)",
    "streammesh:Run.step(function=)",
    "streammesh:Run.step(position 0: function)",
}

pytestmark = pytest.mark.filterwarnings("ignore:streammesh.* is deprecated:DeprecationWarning")


def released(kind: str) -> set[str]:
    return {entry for release in RELEASES.values() for entry in release.get(kind, ())}


def test_every_release_in_the_changelog_has_a_public_api_snapshot() -> None:
    changelog = (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
    assert set(re.findall(r"^Commit `(\w+)`", changelog, re.MULTILINE)) == set(RELEASES)
    assert all(RELEASES["2e11b89d"][kind] for kind in ("python", "metrics", *public_surface.LISTS))


@pytest.mark.parametrize("release", RELEASES)
def test_released_python_names_and_arguments_still_exist(release: str) -> None:
    assert sorted(set(public_surface.python_breaks(RELEASES[release]["python"])) - HARMLESS) == []


@pytest.mark.parametrize(
    "method", ["Mesh.enqueue", "Mesh.call", "Mesh.start", "Run.call", "Run.child", "Run.auction", "Run.step"]
)
def test_no_method_gains_an_option_that_could_shadow_a_payload_field(method: str) -> None:
    """These methods pass unknown keywords to user code, so a new option breaks every handler with such a parameter."""
    path = f"streammesh:{method}"
    options = public_surface.signature(public_surface.resolve(path))["keywords"]
    assert sorted(set(options) - set(RELEASES["53baeb4f"]["python"][path]["keywords"])) == []


@pytest.mark.parametrize("kind", public_surface.LISTS)
def test_released_cli_options_routes_fixtures_and_extras_still_exist(kind: str) -> None:
    assert sorted(released(kind) - set(public_surface.LISTS[kind]())) == []


def test_released_metric_names_types_and_labels_still_exist(url: str, namespace: str) -> None:
    assert sorted(released("metrics") - set(public_surface.metrics(url, namespace))) == []


# -- variables that belong to no option


@pytest.fixture
def environment(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    for name in ("STREAMMESH_REDIS_URL", "STREAMMESH_REDIS_URL_FILE", "REDIS_URL"):
        monkeypatch.delenv(name, raising=False)
    return monkeypatch


@pytest.mark.parametrize("name", ["STREAMMESH_REDIS_URL", "REDIS_URL"])
def test_url_environment_variables_still_work(environment: pytest.MonkeyPatch, name: str, url: str) -> None:
    environment.setenv(name, url)
    assert Mesh.connect().url == url


def test_url_file_environment_variable_still_works(environment: pytest.MonkeyPatch, url: str, tmp_path: Path) -> None:
    (tmp_path / "url").write_text(f"{url}\n")
    environment.setenv("STREAMMESH_REDIS_URL_FILE", str(tmp_path / "url"))
    assert Mesh.connect().url == url


def test_namespace_environment_variable_still_works(environment: pytest.MonkeyPatch) -> None:
    environment.setenv("STREAMMESH_NAMESPACE", "billing")
    assert Mesh.connect("memory://").namespace == "billing"


def test_embedded_environment_variable_still_works(environment: pytest.MonkeyPatch) -> None:
    environment.setenv("STREAMMESH_EMBEDDED", "0")
    with pytest.raises(ConfigError, match="STREAMMESH_EMBEDDED"):
        Mesh.connect()


def test_tracing_environment_variable_still_works(environment: pytest.MonkeyPatch) -> None:
    environment.setenv("STREAMMESH_TRACING", "1")
    assert Mesh.connect("memory://").spans is not None
