"""The stand-in for redis-cli, where there is none, prints what redis-cli prints: so the lines of the documents are
run everywhere.
"""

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

ROOT = Path(__file__).resolve().parents[2]
STREAM = "{mesh}:tasks:summarize"

#: A little of everything: a stream with an entry that is read and one that is not, a hash, a set, sorted sets.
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


def reading() -> list[list[str]]:
    """The words of each line in the documents that reads."""
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    found = [block for page in pages for block in markdown.blocks(page.read_text(encoding="utf-8"))]
    typed = [line for block in found if block.kind in ("sh", "console") for line in block.lines()]
    said = [line.words[1:] for line in typed if line.command.startswith("redis-cli ")]
    return [words for words in said if "XADD" not in words]


def where(server: Server) -> list[str]:
    """A database that no other test uses: the namespace is that of the documents."""
    return ["-p", str(server.port), "-n", "9"]


def told(printed: str) -> list[str]:
    """The words that have to be the same: the time of idleness is not, and redis-py keeps the word ERR to itself."""
    return [word for word in printed.split() if word != "ERR" and not word.isdigit()]


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="needs redis-cli (apt-get install redis-tools)")
def test_it_prints_the_same(server: Server) -> None:
    def both(*arguments: str) -> None:
        real = subprocess.run(
            ["redis-cli", "-e", "--no-raw", *where(server), *arguments],
            timeout=20,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        ours = io.StringIO()
        with contextlib.redirect_stdout(ours), contextlib.redirect_stderr(ours):
            code = redis_cli.main([*where(server), *arguments])
        assert (code, told(ours.getvalue())) == (real.returncode, told(real.stdout)), arguments

    for setup in SETUP:
        subprocess.run(["redis-cli", *where(server), *setup], check=True, capture_output=True)
    lines = reading()
    assert len(lines) > 10
    for arguments in lines:
        both(*arguments)
    both("XLEN", "{mesh}:caps")
    both("NONSENSE")


def test_the_last_word_may_come_from_a_pipe(server: Server) -> None:
    command = [sys.executable, "-m", "tests.support.redis_cli", *where(server), "-x", "SET", "{mesh}:x"]
    done = subprocess.run(command, input="a b\n", capture_output=True, text=True, cwd=ROOT, timeout=20, check=False)
    assert (done.stdout, done.returncode) == ('"OK"\n', 0)
