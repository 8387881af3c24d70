"""Tests of the test infrastructure: polling, server restarts and test selection."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest
import redis

from streammesh import __version__
from tests.releases.release_code import PREVIOUS_RELEASE, PREVIOUS_VERSION, release_python, unpack_release
from tests.support import programs, seeds, selection
from tests.support.eventually import eventually, eventually_sync
from tests.support.servers import FLAVOURS, Server, free_port
from tests.support.skips import require_server

pytestmark = pytest.mark.costly

CONFTEST = "from tests.support.selection import *"


def test_free_port_is_not_given_out_again_before_its_server_starts() -> None:
    assert len({free_port() for _ in range(400)}) == 400


def test_a_program_in_a_new_session_can_be_killed_by_its_group_at_once() -> None:
    for _ in range(100):
        with programs.Popen([sys.executable, "-c", "import signal; signal.pause()"], start_new_session=True) as program:
            os.killpg(program.pid, signal.SIGKILL)
        assert program.returncode == -signal.SIGKILL


async def test_eventually_returns_the_first_true_value_of_an_async_or_plain_condition() -> None:
    answers = iter([0, None, "", "now"])

    async def condition() -> object:
        return next(answers)

    assert await eventually(condition) == "now"
    assert await eventually(lambda: 7) == 7


async def test_eventually_timeout_reports_the_condition_and_its_last_value() -> None:
    tasks = ["one is left"]
    with pytest.raises(AssertionError, match=r"not within 0.05 s: .*not tasks.*\nlast seen: False"):
        await eventually(lambda: not tasks, timeout=0.05)
    with pytest.raises(AssertionError, match=r"not within 0.05 s: all done\nlast seen: None"):
        eventually_sync(lambda: None, timeout=0.05, what="all done")


async def test_eventually_retries_assertion_errors_and_propagates_other_errors() -> None:
    left = ["a", "b"]

    def none_left() -> bool:
        assert not left, f"{len(left)} tasks are left"
        return True

    with pytest.raises(AssertionError, match="last seen: 2 tasks are left"):
        eventually_sync(none_left, timeout=0.05)
    with pytest.raises(ZeroDivisionError):
        await eventually(lambda: 1 / 0, timeout=60)


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_server_keeps_its_port_and_data_after_a_kill(flavour: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    require_server(flavour)
    server = Server(flavour, tmp_path_factory.mktemp("kept"))
    server.start()
    try:
        with redis.Redis.from_url(server.url) as client:
            client.set("kept", "yes")
            before = server.pid
            server.kill()
            server.start()
            assert server.pid != before
            assert client.get("kept") == b"yes"
            assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
    finally:
        server.stop()


@pytest.mark.everywhere
def test_each_server_fixture_starts_redis_or_valkey_as_requested(each_server: Server) -> None:
    with redis.Redis.from_url(each_server.url) as client:
        info = client.info("server")
    assert info.get("server_name", "redis") == each_server.flavour
    assert info["process_id"] == each_server.pid


@pytest.mark.parametrize("commit", [PREVIOUS_RELEASE, None])
def test_a_forked_program_imports_the_release_on_its_path(commit, tmp_path):
    command = release_python("-c", "import streammesh; print(streammesh.__version__)")
    printed = subprocess.check_output(command, env=commit and unpack_release(commit, tmp_path / "release"), text=True)
    assert printed.strip() == (PREVIOUS_VERSION if commit else __version__)


def test_slow_tests_are_deselected_by_default(pytester: pytest.Pytester) -> None:
    conftest = pytester.path / "conftest.py"
    conftest.write_text(CONFTEST)
    pytester.makepyfile("import pytest\n\ndef test_quick(): pass\n\n@pytest.mark.slow\ndef test_long(): pass\n")
    options = ["-p", "no:cacheprovider", "--override-ini=markers=slow: takes long"]
    pytester.runpytest(*options).assert_outcomes(passed=1, deselected=1)
    pytester.runpytest(*options, "--slow").assert_outcomes(passed=2)
    pytester.runpytest(*options, "-m", "slow").assert_outcomes(passed=1, deselected=1)


def test_a_set_runs_its_paths_on_valkey_without_the_tests_marked_full(pytester, monkeypatch) -> None:
    monkeypatch.setattr(selection, "TESTS", pytester.path)
    monkeypatch.setitem(selection.SETS, "core", ["tasks", "!tasks/test_omitted.py", "runs/test_listed.py"])
    pytester.makeconftest(CONFTEST)
    pytester.makeini("[pytest]\nmarkers = full")
    code = """
        import pytest

        @pytest.mark.full
        def test_long(): pass

        @pytest.mark.parametrize("each_server", ["redis", "valkey"])
        def test_short(each_server): pass
    """
    files = ["runs/test_listed", "tasks/test_any", "tasks/test_omitted", "runs/test_other", "web/test_pages"]
    pytester.makepyfile(**dict.fromkeys(files, code))
    passed, _, _ = pytester.inline_run("--set=core").listoutcomes()
    assert [report.nodeid for report in passed] == [f"{file}.py::test_short[valkey]" for file in files[:2]]
    pytester.runpytest().assert_outcomes(passed=10, deselected=5)
    pytester.runpytest("--except-set=core", "--slow").assert_outcomes(passed=13, deselected=2)


def test_seed_selects_one_shard_count_for_each_test(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    pytester.makeconftest(CONFTEST)
    pytester.makepyfile("import pytest\n\n@pytest.mark.parametrize('mesh', [1, 3])\ndef test_shards(mesh): pass")

    def chosen(seed: int) -> str:
        monkeypatch.setattr(seeds, "SEED", seed)
        [passed], _, _ = pytester.inline_run().listoutcomes()
        return passed.head_line or ""

    variants = [chosen(seed) for seed in range(6)]
    assert set(variants) == {"test_shards[1]", "test_shards[3]"}
    assert chosen(0) == variants[0]


MIXED = """
    import pytest

    @pytest.mark.parametrize("mesh", [1, 3])
    def test_shards(mesh, tmp_path): pass

    @pytest.mark.parametrize("size", [1, 2, pytest.param(3, marks=pytest.mark.slow)])
    def test_sizes(size, tmp_path): pass

    @pytest.mark.every_case
    @pytest.mark.parametrize("row", [1, 2, pytest.param(3, marks=pytest.mark.costly)])
    def test_table(row, tmp_path): pass

    @pytest.mark.parametrize("row", [1, 2])
    def test_values(row): pass

    @pytest.mark.costly
    def test_long(): pass
"""


@pytest.fixture
def passed_with(pytester):
    pytester.makeconftest(CONFTEST)
    pytester.makeini("[pytest]\nmarkers =\n slow\n costly\n every_case")
    pytester.makepyfile(MIXED)
    return lambda *options: sorted(report.head_line for report in pytester.inline_run(*options).listoutcomes()[0])


def test_ci_omits_costly_tests_and_runs_one_case_of_those_that_need_a_mesh_or_files(passed_with, monkeypatch):
    seen = set()
    for seed in range(8):
        monkeypatch.setattr(seeds, "SEED", seed)
        shards, sizes, *whole = passed_with("--ci")
        assert whole == ["test_table[1]", "test_table[2]", "test_values[1]", "test_values[2]"]
        seen |= {shards, sizes}
    assert seen == {"test_shards[1]", "test_shards[3]", "test_sizes[1]", "test_sizes[2]"}


def test_one_case_is_picked_among_those_that_a_mark_expression_selects(passed_with, monkeypatch):
    for seed in range(4):
        monkeypatch.setattr(seeds, "SEED", seed)
        assert passed_with("--ci", "-m", "slow or costly") == ["test_long", "test_sizes[3]", "test_table[3]"]


def test_a_soak_runs_exactly_the_cases_that_the_release_check_omits(passed_with):
    assert sorted(passed_with() + passed_with("--soak=600")) == passed_with("--slow")


@pytest.mark.parametrize("fails", [False, True])
def test_a_soak_starts_no_test_after_its_time_and_keeps_a_failure(pytester, monkeypatch, fails):
    monkeypatch.setattr(selection, "time", SimpleNamespace(monotonic=itertools.count(0, 10).__next__))
    pytester.makeconftest(CONFTEST)
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(f"""
        import pytest

        @pytest.mark.slow
        @pytest.mark.parametrize("number", range(9))
        def test_long(number): assert not {fails}
    """)
    run = pytester.inline_run("--soak=25")
    assert (run.ret, run.countoutcomes()) == ((1, [0, 0, 2]) if fails else (0, [2, 0, 0]))
