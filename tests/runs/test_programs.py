"""Random programs satisfy the replay invariants on every Python version. `--programs N` checks more programs."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from tests.runs import program_maker, programs, pythons
from tests.runs.test_corpus import JOURNALS
from tests.runs.test_replay_invariants import fingerprint
from tests.support.seeds import FIRST_CASE, seeds

#: Nobody cares what the oracle leaves behind on its own loops.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

PARTS = 10
PROGRAMS = 500
#: On each other Python, and those with --slow.
ELSEWHERE = (20, 400)
#: The tests that need neither a server nor an agent.
SUITE = (
    "test_loop",
    "test_parking",
    "test_waits",
    "test_argument_matching",
    "test_forbidden_operations",
    "test_corpus",
)
#: Those that need the fixtures.
WITH_SERVER = (
    "runs/test_deferred_cancellation.py",
    "declarations/test_lazy_annotations.py",
    "agent/test_quick_threads.py",
    "runtime/test_process_end.py::test_script_exits_if_its_client_is_first_used_in_atexit",
    "runtime/test_host_loop.py::test_abandoned_handler_does_not_block_application_exit[def-asyncio]",
)
#: CI runs these on the newest Python only. The others must produce the same journals.
SIMULATIONS = ("runs/test_replay_invariants.py", "runs/test_crash_points.py")


@pytest.mark.parametrize("part", seeds(4, with_slow=PARTS))
@pytest.mark.timeout(3600)
def test_random_programs_satisfy_the_replay_invariants(part: int, pytestconfig: pytest.Config) -> None:
    count = max(1, (pytestconfig.getoption("--programs") or PROGRAMS) // PARTS)
    programs.main(count, FIRST_CASE + (part - FIRST_CASE) * count)


def test_run_resumes_between_two_results_of_which_the_second_cancels_a_step() -> None:
    assert "0.2:identity.1" not in {record.get("path") for record in programs.check(222_190_153)}


@cache
def fingerprints(count: int) -> list[str]:
    """The words that `other_python_checks` must print first, computed in this process."""
    return [fingerprint(), programs.main(count, thorough=False), str(len(JOURNALS))]


@pytest.mark.costly
@pytest.mark.parametrize("version", pythons.PYTHONS)
@pytest.mark.timeout(900)
@pytest.mark.full
def test_journals_are_identical_on_every_python_version(version: str, pytestconfig: pytest.Config) -> None:
    """With other hashes, and memory that is laid out otherwise; the suite of runs passes there as well."""
    count = ELSEWHERE[pytestconfig.getoption("--slow")]
    files = [f"tests/runs/{name}.py" for name in SUITE] if version in pythons.OTHERS else []
    said = pythons.run(
        version,
        "-W",
        "ignore",
        "-m",
        "tests.runs.other_python_checks",
        str(count),
        *files,
        timeout=600,
        PYTHONHASHSEED="77",
    )
    assert said.split()[:3] == fingerprints(count)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("version", "files"),
    [
        *(pytest.param(version, WITH_SERVER, id=version) for version in pythons.OTHERS),
        *(
            pytest.param(version, SIMULATIONS, id=f"{version}-simulations", marks=pytest.mark.slow)
            for version in pythons.OTHERS
        ),
    ],
)
@pytest.mark.timeout(900)
@pytest.mark.full
def test_invariant_and_crash_tests_pass_on_every_python_version(
    version: str, files: tuple[str, ...], tmp_path: Path
) -> None:
    options = "-q", "-x", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'p'}"
    pythons.run(version, "-m", "pytest", *options, *(f"tests/{name}" for name in files), timeout=600)


def test_random_program_generator_produces_every_kind_of_workflow_construct() -> None:
    seen: set[str] = set()

    def look(node: object) -> None:
        if isinstance(node, tuple):
            if node and isinstance(node[0], str):
                seen.add(node[0])
            for part in node:
                look(part)

    for number in range(200):
        look(programs.program(number)[0])
    assert seen >= set(program_maker.EVERY)
