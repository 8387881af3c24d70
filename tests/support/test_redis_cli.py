"""The redis-cli stand-in prints the same output as redis-cli, so the docs' commands can run on any machine."""

from __future__ import annotations

import contextlib
import io
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import markdown_session as markdown
from tests.support import redis_cli
from tests.support.servers import Server

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
STREAM = "{mesh}:tasks:summarize"

#: Sample data: a stream with a pending and an unread entry, a hash, a set and sorted sets.
SETUP = (
    ("XGROUP", "CREATE", STREAM, "agents", "0", "MKSTREAM"),
    ("XADD", STREAM, "1795360364598-0", "payload", '{"text": "\\"One.\\"\\n"}'),
    ("XADD", STREAM, "1795360364598-1", "payload", "{}"),
    ("XREADGROUP", "GROUP", "agents", "librarian.1", "COUNT", "1", "STREAMS", STREAM, ">"),
    ("HSET", "{mesh}:task:doc-17", "result", '{"a": "b"}', "state", "succeeded"),
    ("SADD", "{mesh}:caps", "summarize"),
    ("ZADD", "{mesh}:agents", "1795360364598", "librarian.1"),
    *(("ZADD", "{mesh}:due", str(n), f"task:{n}") for n in range(12)),
    *(("XADD", "{mesh}:events", f"{n}-1", "type", "agent.died") for n in range(1, 4)),
)


def documented_read_commands() -> list[list[str]]:
    """The arguments of each read-only redis-cli command in the docs, without its socket."""
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    found = [block for page in pages for block in markdown.blocks(page.read_text(encoding="utf-8"))]
    typed = [line for block in found if block.kind in ("sh", "console") for line in block.lines()]
    commands = [line.words[1:] for line in typed if line.command.startswith("redis-cli ")]
    return [words[2:] if words[0] == "-s" else words for words in commands if "XADD" not in words]


def connection_options(server: Server) -> list[str]:
    """Options for a database that no other test uses, because the docs have a fixed namespace."""
    return ["-p", str(server.port), "-n", "9"]


def comparable_words(printed: str) -> list[str]:
    """The words to compare. Idle times vary, and redis-py strips the ERR prefix."""
    return [word for word in printed.split() if word != "ERR" and not word.isdigit()]


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="needs redis-cli (apt-get install redis-tools)")
def test_redis_cli_substitute_prints_the_same_output_as_redis_cli(server: Server) -> None:
    def both(*arguments: str) -> None:
        real = subprocess.run(
            ["redis-cli", "-e", "--no-raw", *connection_options(server), *arguments],
            timeout=20,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        ours = io.StringIO()
        with contextlib.redirect_stdout(ours), contextlib.redirect_stderr(ours):
            code = redis_cli.main([*connection_options(server), *arguments])
        assert (code, comparable_words(ours.getvalue())) == (real.returncode, comparable_words(real.stdout)), arguments

    for setup in SETUP:
        subprocess.run(["redis-cli", *connection_options(server), *setup], check=True, capture_output=True)
    lines = documented_read_commands()
    assert len(lines) > 10
    for arguments in lines:
        both(*arguments)
    both("XLEN", "{mesh}:caps")
    both("NONSENSE")


def test_x_option_reads_the_last_argument_from_stdin(server: Server) -> None:
    command = [sys.executable, "-m", "tests.support.redis_cli", *connection_options(server), "-x", "SET", "{mesh}:x"]
    done = subprocess.run(command, input="a b\n", capture_output=True, text=True, cwd=ROOT, timeout=20, check=False)
    assert (done.stdout, done.returncode) == ('"OK"\n', 0)
