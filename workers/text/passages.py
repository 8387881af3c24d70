"""Splitting of a document into passages for search. Unlike clean text, they keep code, tables and line numbers."""

import re
from collections.abc import Iterator
from html.parser import HTMLParser
from typing import NamedTuple

from workers.text.cleaning import RULE
from workers.text.extraction import INLINE

SHORT, LONG = 300, 900  # characters; a shorter passage also gets the next paragraph, and a longer one is split
HEADING = re.compile(r" {0,3}(?:#{1,6}|={1,6})\s+(\S.*)")
FENCE = re.compile(r"\s*(```|~~~)[^`]*$")
#: A rule, an anchor or a directive, which is no passage by itself.
MARKUP = re.compile(r"[\W_]*|\.\. .*|\(\S+\)=")
#: Prefers to end at a sentence, then at a word.
PIECE = re.compile(rf".{{1,{LONG}}}$|.{{{SHORT},{LONG - 2}}}(?:[.!?]\s|。)|.{{1,{LONG - 1}}}\s|.{{{LONG}}}")

#: The number and text of a line, and its heading if it starts a section.
Line = tuple[int, str, str]


class Passage(NamedTuple):
    line: int
    heading: str
    text: str


def passages(text: str, kind: str) -> list[Passage]:
    """Split a document. ``kind`` is its file extension. Except in HTML, each passage is a verbatim quote."""
    found: list[Passage] = []
    heading, has_body, after_blank = "", False, False
    for number, line, title in web_lines(text) if kind in ("html", "htm") else text_lines(text, kind):
        heading = title[:SHORT] or heading
        for place, piece in enumerate(PIECE.findall(line) or [""]):
            last = found[-1].text if found else ""
            # An indented or fenced example belongs to the paragraph before it.
            new_paragraph = after_blank and piece[:1].strip() and not FENCE.match(piece) and len(last) >= SHORT
            if not last or place or new_paragraph or (has_body and (title or len(last) + len(piece) > LONG)):
                found.append(Passage(number, heading, piece if piece.strip() else ""))
                has_body = False
            else:
                found[-1] = Passage(found[-1].line, heading, f"{last}\n{piece}")
            has_body |= len(found[-1].text) >= SHORT or not (title or MARKUP.fullmatch(piece))
        after_blank = not line.strip()
    return [item._replace(text=item.text.rstrip()) for item in found if any(map(str.isalnum, item.text))]


def text_lines(text: str, kind: str) -> Iterator[Line]:
    lines, fenced = text.split("\n"), False
    for number, (line, below) in enumerate(zip(lines, [*lines[1:], ""], strict=True), 1):
        is_markdown = kind in ("md", "mdx", "markdown")
        fenced ^= is_markdown and bool(FENCE.match(line))
        marked = HEADING.match(line) if is_markdown or kind == "adoc" else None
        underlined = RULE.match(below) and not FENCE.match(below if is_markdown else "") and kind not in ("py", "adoc")
        yield number, line, "" if fenced else marked[1] if marked else line.strip() if underlined else ""


class Elements(HTMLParser):
    """Collects the first line, tag and text fragments of each block of visible text."""

    HIDDEN = ("nav", "script", "style", "svg", "template")

    def __init__(self) -> None:
        super().__init__()
        self.blocks: list[tuple[int, str, list[str]]] = []
        self.tag, self.hidden, self.in_block = "", "", False

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.hidden = "" if tag == "main" else self.hidden or (tag if tag in self.HIDDEN else "")
        if tag in ("td", "th"):
            self.handle_data(" ")
        elif tag not in INLINE:
            self.tag, self.in_block = tag, False

    def handle_endtag(self, tag: str) -> None:
        self.hidden = "" if tag == self.hidden else self.hidden
        if tag not in (*INLINE, "td", "th"):
            self.tag, self.in_block = "", False

    def handle_data(self, data: str) -> None:
        if self.hidden:
            return
        if self.in_block:
            self.blocks[-1][2].append(data)
        elif data.strip():
            self.blocks.append((self.getpos()[0] + data.removesuffix(data.lstrip()).count("\n"), self.tag, [data]))
            self.in_block = True


def web_lines(text: str) -> Iterator[Line]:
    page = Elements()
    # Older versions of the parser raise on an unknown marked section. Browsers read it as a comment.
    page.feed(re.sub(r"<!\[(?!CDATA\[)", "<! [", text))
    page.close()
    for number, tag, fragments in page.blocks:
        line = " ".join("".join(fragments).split())
        yield number, line, line if re.fullmatch(r"title|h\d", tag) else ""
        yield number, "", ""
