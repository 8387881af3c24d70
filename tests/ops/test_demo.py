"""The demo as a user runs it: it digests documents while an agent is killed in each phase, and loses nothing."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from ops.lost_or_doubled import Audit

ROOT = Path(__file__).resolve().parents[2]

SENTENCES = (
    "The lighthouse keeper counts the ships that pass in the night.",
    "A ship without a light is a danger to every other ship.",
    "In the harbour the pilots wait for the morning tide.",
    "The tide tables are printed once a year, and everybody reads them.",
    "Fog is the keeper's enemy, because a lamp does not help against it.",
)


def demo(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "ops.demo", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=110, check=False)


def library(folder: Path) -> Path:
    """Four dozen documents of every readable kind, each third one long, one that is binary and one that is empty."""
    folder.mkdir()
    for number in range(48):
        kind = ("md", "txt", "rst", "html", "py")[number % 5]
        # Long enough that an agent is busy for a while: each sentence returns in many a variation.
        tale = [
            f"{sentence[:-1]}, says {name} of harbour {harbour}."
            for harbour in range(number, number + (12 if number % 3 else 40))
            for sentence, name in zip(SENTENCES, ("Ada", "Bo", "Cy", "Dee", "Eve"), strict=True)
        ]
        text = "\n\n".join([*SENTENCES, *tale, f"This is volume number {number}."])
        if kind == "html":
            text = f"<html><head><title>Volume {number}</title></head><body><p>{text}</p></body></html>"
        elif kind == "py":
            text = f'"""Volume {number}.\n\n{text}\n"""\n'
        (folder / f"volume-{number:02}.{kind}").write_text(text)
    (folder / "broken.txt").write_bytes(b"\x00\x01\x02\x03" * 40)
    (folder / "empty.md").write_text("")
    return folder


@pytest.mark.costly
@pytest.mark.full
def test_demo_loses_and_duplicates_no_step_although_agents_are_killed_in_every_phase(tmp_path: Path) -> None:
    """Exit 0, a digest with every document, a table that says lost 0, doubled 0, and a story in which agents die."""
    digest = tmp_path / "digest.md"
    done = demo(library(tmp_path / "library"), "-o", digest)
    assert done.returncode == 0, done.stdout + done.stderr
    cells = [cell.strip() for cell in re.search(r"│\s+\d+ │.*│", done.stdout)[0].strip("│").split("│")]  # type: ignore[index]
    documents, runs, steps, taken_over, lost, doubled, _ = cells
    # One of the 49 cannot be read.
    assert (documents, runs, lost, doubled) == ("48", "50", "0", "0")
    assert int(steps) > 48 * 6
    assert int(taken_over) >= 1
    assert re.findall(r"SIGKILL to librarian\.\d+ while it was (\w+)", done.stdout) == [
        "proposing",
        "working",
        "scoring",
        "voting",
        "executing",
    ]
    assert "planned kills" not in done.stdout
    row, counted = "", dict.fromkeys(("auctions", "brainstorms", "votes"), 0)
    for what, count in re.findall(r"│ (\w*) +│ +(\d+) │", done.stdout):
        row = what or row
        counted[row] += int(count)
    assert (counted["auctions"], counted["brainstorms"]) == (16, 32), "each document is one or the other"
    killed = re.search(r"SIGKILL to (librarian\.\d+) while it was executing", done.stdout)
    assert killed, done.stdout
    assert f"* {killed[1]} died; another agent replays the journal and continues" in done.stdout
    assert "end succeeded" in done.stdout
    assert "broken.txt is binary, not text" in done.stdout
    text = digest.read_text()
    assert text.startswith("# Digest of library")
    assert all(f"volume-{number:02}" in text for number in range(48))
    assert "lighthouse keeper" in text
    assert len(re.findall(r"^\*Summary:\* (?:graph|frequency|lead), auctioned$", text, re.MULTILINE)) == 16
    assert len(re.findall(r"^\*Summary:\* (?:graph|frequency|lead), (?:by|all|the)", text, re.MULTILINE)) == 32


def test_missing_folder_exits_with_an_error(tmp_path: Path) -> None:
    done = demo(tmp_path / "nowhere")
    assert done.returncode == 1
    assert "nowhere is not a folder" in done.stderr


@pytest.mark.full
def test_folder_without_documents_exits_with_an_error(tmp_path: Path) -> None:
    (tmp_path / "bare").mkdir()
    done = demo(tmp_path / "bare", "-o", tmp_path / "digest.md")
    assert done.returncode == 1
    assert "no readable documents" in done.stdout
    assert not (tmp_path / "digest.md").exists()


def test_an_output_path_in_a_missing_folder_fails_before_the_run(tmp_path: Path) -> None:
    done = demo(tmp_path, "-o", tmp_path / "nowhere" / "digest.md")
    assert done.returncode == 1
    assert "pass -o a file name in an existing folder" in done.stderr


@pytest.mark.costly
@pytest.mark.full
def test_demo_succeeds_if_the_run_ends_before_all_planned_kills(tmp_path: Path) -> None:
    folder, digest = tmp_path / "notes", tmp_path / "digest.md"
    folder.mkdir()
    for number in range(4):
        (folder / f"note-{number}.md").write_text(" ".join(SENTENCES[number:]))
    done = demo(folder, "-o", digest)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "of 5 planned kills" in done.stdout
    assert all(f"note-{number}" in digest.read_text() for number in range(4))


def test_demo_audit_reports_lost_and_duplicated_steps() -> None:
    audit = Audit()
    calls = [{"what": "call", "path": path} for path in ("read.0", "read.1")]
    audit.check("digest", [*calls, *[{"what": "done", "of": "read.1"}] * 2])
    assert audit.lost == ["digest: read.0 has no outcome", "digest: the run has not ended"]
    assert audit.doubled == ["digest: read.1 has 2 outcomes"]


@pytest.mark.costly
@pytest.mark.full
def test_running_the_printed_answer_command_picks_the_summary_that_appears_in_the_digest(tmp_path: Path) -> None:
    folder, digest = tmp_path / "library", tmp_path / "digest.md"
    folder.mkdir()
    (folder / "tides.md").write_text(" ".join(SENTENCES))
    command = [sys.executable, "-u", "-m", "ops.demo", str(folder), "-o", str(digest), "--ask"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as running:
        assert running.stdout
        line = next(line for line in running.stdout if "inbox answer" in line)
        answer = [sys.executable, "-m", *shlex.split(line)]
        said = subprocess.run(answer, capture_output=True, text=True, cwd=ROOT, timeout=30, check=False)
        assert (said.returncode, said.stdout) == (0, "digest-1/ask.0\n"), said
        running.stdout.read()
    assert running.returncode == 0
    assert f"*Summary:* {answer[-1]}, by a person" in digest.read_text()
