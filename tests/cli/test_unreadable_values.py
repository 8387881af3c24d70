"""The CLI names the cause of an unreadable large value, and never advises deleting the intact run or task."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.conftest import Cli, _served
from tests.support.archived_runs import LARGE
from tests.support.servers import Server

APP = "tests.support.archived_runs:agent"


@pytest.fixture
def reports(server: Server, tmp_path: Path, directory_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cli]:
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    yield from _served(APP, server, tmp_path)


def test_unreadable_large_value_error_suggests_setting_the_storage_url_or_restoring_a_backup(
    reports: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    payload = json.dumps({"text": "x" * LARGE, "signal": True})
    reports.ok("run", "start", "report", "--id", "big", "-p", "-", stdin=payload)
    reports.ok("enqueue", "unserved", "--id", "t-1", "-p", "-", stdin=payload)

    def check(advice: str) -> None:
        for words in (
            ("run", "show", "big", "--full"),
            ("run", "history", "big", "--json"),
            ("run", "replay", "big", "--app", APP),
            ("task", "show", "t-1", "--full"),
        ):
            done = reports(*words)
            assert advice in done.out + done.err, words
            assert "delet" not in done.err, words

    with monkeypatch.context() as shell:
        shell.delenv("STREAMMESH_STORAGE_URL")
        check("set STREAMMESH_STORAGE_URL")
    shutil.rmtree(next((tmp_path / "storage").rglob("values")))
    check("restore the value from a backup")
