"""A pytest plugin that makes skipped tests visible. In CI, a skip is a failure unless its reason is listed here."""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest

from tests.support.servers import find_binary

#: The test does not apply to this platform, Python version or combination of parameters. Details follow the prefix.
NOT_APPLICABLE = "not applicable: "
NO_HISTORY = "this clone lacks the commits of earlier releases: git fetch --unshallow"
NO_BENCHMARK_PEER = "the queue that this benchmark compares with is not installed: see ops/bench/run --help"
ALLOWED_IN_CI = (NOT_APPLICABLE, NO_HISTORY, NO_BENCHMARK_PEER)

Report = pytest.TestReport | pytest.CollectReport


def in_ci() -> bool:
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


def require_server(flavour: str) -> None:
    if find_binary(flavour) is None:
        pytest.skip(f"needs {flavour if '/' in flavour else f'{flavour}-server'} on the PATH")


def _unlisted_reason(report: Report) -> str | None:
    if not report.skipped or not isinstance(report.longrepr, tuple):  # pytest also reports an xfail as skipped
        return None
    reason = report.longrepr[2].removeprefix("Skipped: ")
    return None if reason.startswith(ALLOWED_IN_CI) else reason


def _fail_in_ci(report: Report) -> Report:
    if in_ci() and (reason := _unlisted_reason(report)) is not None:
        report.outcome = "failed"
        report.longrepr = f"CI does not allow this skip (see tests/support/skips.py): {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, Report, Report]:
    return _fail_in_ci((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, Report, Report]:
    return _fail_in_ci((yield))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reasons = [_unlisted_reason(report) for report in terminalreporter.stats.get("skipped", [])]
    if missing := [reason for reason in reasons if reason is not None]:
        terminalreporter.section("skipped here, but required in CI", yellow=True)
        for reason in sorted(set(missing)):
            terminalreporter.line(f"{missing.count(reason)} skipped: {reason}")
        terminalreporter.line("Run .ci/install to install the missing programs.")
