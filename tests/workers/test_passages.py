"""Passages quote their document from the line that they name, and leave out no word."""

import re

from hypothesis import given
from hypothesis import strategies as st

from workers.text.passages import LONG, SHORT, passages

LINES = [
    "",
    " ",
    "# Title",
    "=====",
    "```",
    "    code()",
    "| a | b |",
    ".. _label:",
    "A sentence. " * 20,
    "word " * 400,
    "字" * 2000,
]


@given(st.lists(st.sampled_from(LINES) | st.text(max_size=20), max_size=30), st.sampled_from(["md", "rst", "py"]))
def test_passages_are_bounded_quotes_that_cover_the_text(lines, kind):
    text = "\n".join(lines)
    found, lines = passages(text, kind), text.split("\n")
    for passage in found:
        assert passage.text in "\n".join(lines[passage.line - 1 : passage.line + passage.text.count("\n")])
        assert len(passage.text) <= SHORT + LONG + 1
    assert re.findall(r"[^\W_]", "".join(passage.text for passage in found)) == re.findall(r"[^\W_]", text)


def test_a_heading_starts_a_passage_and_a_comment_in_code_does_not():
    text = "(top)=\n# Shop\n\nWelcome.\n\n## Refunds\n\nRun:\n\n```sh\n# a comment\nrefund\n```\n"
    assert [passage[:2] for passage in passages(text, "md")] == [(1, "Shop"), (6, "Refunds")]


def test_a_web_page_keeps_its_tables_and_line_numbers():
    page = "<script>f()</script>\n<h2>\nFees</h2>\n<table><tr><td>Caf&eacute;</td><td><b>9</b> euros</td></tr></table>"
    assert passages(page, "html") == [(3, "Fees", "Fees\n\nCafé 9 euros")]
