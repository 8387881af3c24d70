"""Shared fixture for the worker tests: the document root is the test's temporary folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from workers import document_folder


@pytest.fixture(autouse=True)
def _root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(document_folder, "ROOT", tmp_path)
    monkeypatch.chdir(tmp_path)
