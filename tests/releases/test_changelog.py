"""The newest release's notes are short enough to be read before an upgrade."""

import re

from tests.releases.release_code import ROOT

ENTRY = ("## " + (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]).splitlines()
#: The lines as a reader sees them, without the targets of links.
SHOWN = [re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", line) for line in ENTRY]


def test_the_newest_entry_has_at_most_70_lines_and_starts_with_its_breaking_changes():
    assert len(ENTRY) <= 70
    assert "### Breaking changes" not in [line for line in ENTRY if line.startswith("### ")][1:]


def test_no_line_of_the_newest_entry_hides_a_paragraph():
    for line in SHOWN:
        if line.startswith("|"):
            cells = [cell.split() for cell in line.strip("|").split("|")]
            assert all(0 < len(words) < 20 for words in cells), line
        else:
            assert len(line) <= 125, line
