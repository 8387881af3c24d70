"""Commands that draw progress on a terminal also work without the optional package rich."""

from __future__ import annotations

import io
import sys
from contextlib import redirect_stderr

import pytest

from streammesh.cli import run
from tests.cli.conftest import Cli


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("installed", [False, True])
@pytest.mark.parametrize("command", ["erase --header customer=ada -y", "prune --older-than 1d -y", "packing off"])
def test_progress_is_optional(cli: Cli, monkeypatch: pytest.MonkeyPatch, command: str, installed: bool) -> None:
    cli.ok("enqueue", "greet", "--header", "customer=ada")
    for name in () if installed else ("rich", "rich.console", "rich.progress"):
        monkeypatch.setitem(sys.modules, name, None)
    with redirect_stderr(Terminal()) as screen:
        assert run(["-u", cli.url, "-N", cli.namespace, *command.split()]) == 0, screen.getvalue()
