"""A pytest plugin that selects tests: a named set of files, one variant of each case, or the tests of CI or a soak."""

from __future__ import annotations

import hashlib
import random
import time
from functools import cache
from pathlib import Path

import pytest

from tests.support import seeds

TESTS = Path(__file__).parents[1]
#: Folders and files below tests/. A set omits the paths that start with "!", and the tests marked `full` or `realtime`.
SETS = {
    # The tests of ./ops/test. They need only the `test` extra.
    "core": """
        declarations
        docs/test_quickstart.py
        handlers
        limits  !limits/test_run_inspection.py
        lua  !lua/test_atomicity.py  !lua/test_inspection_script.py
        releases/test_stored_keys.py  releases/test_stored_meshes.py
        runs/corpus  runs/test_corpus.py  runs/test_crashes.py  runs/test_retry.py  runs/test_sagas.py
        runs/test_workflows.py
        serialization  !serialization/test_numpy_results.py  !serialization/test_pydantic_models.py
        !serialization/test_subclasses.py
        tasks
        wire
    """.split(),  # noqa: SIM905
    # The conventions, and the comparisons with recorded lists. They fail the same way every time.
    "gate": """
        cli/test_info.py  cli/test_root.py
        conventions
        docs/test_configuration.py  docs/test_pages.py  docs/test_reference.py  docs/test_size_limits.py
        ops/test_budget.py
        releases/test_public_surface.py
    """.split(),  # noqa: SIM905
}
#: Fixtures and parameters that select a variant of a test: its server, its shard count or whether it has a limit.
VARIANT_FIXTURES = ("each_server", "server", "mesh", "mesh_url", "with_limit")
#: A test that uses none of these, even through another fixture, takes milliseconds. CI runs all of its cases.
COSTLY_FIXTURES = {"url", "tmp_path"}
_STARTED = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--set", choices=list(SETS), help="run a set of files from tests/support/selection.py, on Valkey")
    parser.addoption("--except-set", choices=list(SETS), help="omit the tests that this set runs")
    parser.addoption("--realtime", choices=["only", "omit"], help="run only the tests marked realtime, or omit them")
    parser.addoption("--soak", type=int, metavar="SECONDS", help="run only what --slow adds, shuffled, for this long")
    for flag, text in {
        "--slow": "also run the tests marked slow, and run every test on every server and shard count",
        "--ci": "omit the tests marked costly, and run one case of each test that needs a mesh or files",
        "--docker": "run the tests that need a Docker engine (DOCKER_HOST) as well",
        "--models": "run the tests that download a pretrained model as well",
        "--cluster": "use a cluster of three primaries, with six shards; for tests/lua and tests marked sharded",
    }.items():
        parser.addoption(flag, action="store_true", help=text)


@cache
def _is_listed(name: str, path: Path) -> bool:
    """Whether the set has this file, or a file in this folder."""
    entries, path = SETS[name], path.relative_to(TESTS)
    listed = any(path.is_relative_to(entry) or Path(entry).is_relative_to(path) for entry in entries)
    return listed and f"!{path}" not in entries


def _is_on_valkey(item: pytest.Item) -> bool:
    return _parameters(item).get("each_server", "valkey") == "valkey"


def _is_in_set(name: str, item: pytest.Item) -> bool:
    is_quick = not any(map(item.get_closest_marker, ("full", "realtime")))
    return _is_on_valkey(item) and _is_listed(name, item.path) and is_quick


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The other files may import packages that are not installed, or take long to import."""
    if config.option.realtime == "only" and collection_path.match("test_*.py"):
        return "mark.realtime" not in collection_path.read_text(encoding="utf-8") or None
    name = config.option.set
    return True if name and collection_path.is_relative_to(TESTS) and not _is_listed(name, collection_path) else None


@pytest.hookimpl(trylast=True)  # picks among the cases that -m and -k have left
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    option = config.option
    wanted = {"slow": option.slow or bool(option.soak), "docker": option.docker, "model": option.models}
    wanted = {} if option.markexpr else wanted | {"costly": not option.ci}
    kept = [item for item in items if all(wanted.get(mark.name, True) for mark in item.iter_markers())]
    if option.cluster:
        kept = [item for item in kept if _is_on_valkey(item)]
    if option.set:
        kept = [item for item in kept if _is_in_set(option.set, item)]
    if option.except_set:
        kept = [item for item in kept if not _is_in_set(option.except_set, item)]
    if option.realtime:
        kept = [item for item in kept if bool(item.get_closest_marker("realtime")) == (option.realtime == "only")]
    if option.soak:
        quick = [item for item in kept if not item.get_closest_marker("slow")]
        usual = set() if option.cluster else set(quick) - _unselected_variants(quick)
        kept = [item for item in kept if item not in usual]
        random.Random(seeds.SEED).shuffle(kept)
    elif not (option.slow or option.markexpr):
        others = _unselected_variants(kept)
        kept = [item for item in kept if item not in others]
    if option.ci:
        kept = _one_case_of_each(kept)
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = kept


def pytest_sessionstart(session: pytest.Session) -> None:
    session.stash[_STARTED] = time.monotonic()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    session, seconds = item.session, item.config.option.soak
    if seconds and time.monotonic() > session.stash[_STARTED] + seconds:
        pytest.exit("the soak's time has ended", returncode=int(bool(session.testsfailed)))


def _one_case_of_each(items: list[pytest.Item]) -> list[pytest.Item]:
    """The seed picks the case. It avoids those marked `full`, which start further servers."""
    cases: dict[str, list[pytest.Item]] = {}
    for item in items:
        cases.setdefault(item.nodeid.partition("[")[0], []).append(item)
    quick = {name: [one for one in some if not one.get_closest_marker("full")] or some for name, some in cases.items()}
    chosen = {some[_index_of(f"{name} case") % len(some)] for name, some in quick.items()}
    return [item for item in items if item in chosen or item.get_closest_marker("every_case") or _is_cheap(item)]


def _is_cheap(item: pytest.Item) -> bool:
    return COSTLY_FIXTURES.isdisjoint(item.fixturenames) and not any(map(item.get_closest_marker, ("full", "slow")))


def _parameters(item: pytest.Item) -> dict[str, object]:
    return dict(item.callspec.params) if isinstance(item, pytest.Function) and hasattr(item, "callspec") else {}


def _unselected_variants(items: list[pytest.Item]) -> set[pytest.Item]:
    """All but one variant of each test case. The seed picks the variant."""
    functions: dict[str, dict[tuple[tuple[str, int], ...], list[pytest.Item]]] = {}
    for item in items:
        given = _parameters(item)
        variant = [given.pop(name) for name in VARIANT_FIXTURES if name in given]
        if variant and not item.get_closest_marker("everywhere"):
            # Compare by identity, because some parameters are not hashable.
            case = tuple((name, id(value)) for name, value in given.items())
            functions.setdefault(item.nodeid.partition("[")[0], {}).setdefault(case, []).append(item)
    return {
        item
        for name, cases in functions.items()
        for index, variants in enumerate(cases.values(), _index_of(name))
        for item in variants
        if item is not variants[index % len(variants)]
    }


def _index_of(test: str) -> int:
    return int.from_bytes(hashlib.sha256(f"{seeds.SEED} {test}".encode()).digest()[:4])
