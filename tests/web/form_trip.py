"""Generates text that people can type, and submits what a browser would read from a page's form."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from html.parser import HTMLParser
from random import Random

from tests.web.browser import Answer, Browser

__all__ = ["Form", "form_with", "typed_text"]

_PIECES = (
    *("Prix\xa0: 5\u202f€", "山田\u3000太郎", "می\u200cخواهم", "👨\u200d👩\u200d👧", "❤\ufe0f", "e\u0301"),
    *("\t", "  ", "\x1b[31m", "\x7f", "\x85", "\x9b", "\x0b", "\x0c", "\u2028", "\u202e", "\ufeff", "\U000e0067"),
    *("</textarea>", "&amp;", "&#10;", '"', "'", "\\n", "\\", "{{ x }}", "%0A", "+", "=", "null", "007"),
)
#: The text that an input of each type keeps. A browser empties the input otherwise.
_FORMATS = {
    "number": r"-?\d*\.?\d+([eE][-+]?\d+)?",
    "date": r"\d{4,}-\d\d-\d\d",
    "datetime-local": r"\d{4,}-\d\d-\d\dT\d\d:\d\d(:\d\d(\.\d{1,3})?)?",
}


def typed_text(random: Random, *, lines: bool) -> str:
    """Return Unicode text without NUL, CR and surrogates, which HTML cannot carry. It may start with a newline."""
    points = [random.randrange(*random.choice([(14, 0x300), (0x300, 0xD800), (0xE000, 0x110000)])) for _ in range(6)]
    pieces = [*random.sample(_PIECES, 8), *map(chr, points), *["\n", "\n\n"] * lines]
    random.shuffle(pieces)
    return "\n" * (lines and random.random() < 0.5) + "".join(pieces)


@dataclass
class Form:
    """The state of a form in a page that has just loaded."""

    action: str
    #: The controls that would be submitted.
    values: list[tuple[str, str]] = field(default_factory=list)
    #: The kind of each control by name: `textarea`, `select`, `button` or the type of an input.
    kinds: dict[str, str] = field(default_factory=dict)
    #: The values of each select, radio group and button name.
    choices: dict[str, list[str]] = field(default_factory=dict)

    async def send(self, browser: Browser, changes: Mapping[str, str]) -> Answer:
        """Enter `changes`, submit the form and load the result. A change to a button's name presses that button."""
        for name, text in changes.items():
            assert text in self.choices.get(name, [text]), f"{name} does not offer {text!r}"
            assert name in self.choices or _kept(self.kinds[name], text) == text, f"{name} cannot hold {text!r}"
        values = [*(pair for pair in self.values if pair[0] not in changes), *changes.items()]
        return await browser.submit(self.action, *((name, re.sub("\r\n?|\n", "\r\n", text)) for name, text in values))


def form_with(name: str, page: Answer, url: str) -> Form:
    """Return the first form of `page` that has the control `name`. `url` is the page's address."""
    parser = _Forms(url)
    text = re.sub("\r\n?", "\n", page.text).replace("\0", "\ufffd")
    # Python's parser drops references to control characters, but browsers resolve them.
    parser.feed(re.sub(r"&#([1-9]|[12]\d|3[01]|127);", lambda found: chr(int(found[1])), text))
    return next(form for form in parser.forms if name in form.kinds)


def _kept(kind: str, text: str) -> str:
    if kind in _FORMATS:
        return text if re.fullmatch(_FORMATS[kind], text, re.ASCII) else ""
    return text if kind in ("textarea", "hidden") else text.replace("\n", "")


class _Forms(HTMLParser):
    def __init__(self, url: str) -> None:
        super().__init__()
        self.forms: list[Form] = []
        self._url = url
        self._name = self._text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = {name: text or "" for name, text in attrs}
        if tag == "form":
            self.forms.append(Form(given.get("action") or self._url))
        elif tag == "option" and self.forms[-1].kinds.get(self._name) == "select":
            form = self.forms[-1]
            form.choices.setdefault(self._name, []).append(given["value"])
            if "selected" in given or len(form.choices[self._name]) == 1:
                form.values[-1] = (self._name, given["value"])
        elif tag in ("input", "button", "select", "textarea") and "name" in given:
            self._add(given.get("type", "text") if tag == "input" else tag, given)

    def _add(self, kind: str, given: Mapping[str, str]) -> None:
        form, value = self.forms[-1], given.get("value", "")
        self._name, self._text = given["name"], ""
        form.kinds[self._name] = kind
        if kind not in ("radio", "checkbox", "button"):
            form.values.append((self._name, _kept(kind, value)))
            return
        form.choices.setdefault(self._name, []).append(value)
        if "checked" in given:
            form.values.append((self._name, value))

    def handle_data(self, data: str) -> None:
        self._text += data

    def handle_endtag(self, tag: str) -> None:
        if tag == "textarea":
            self.forms[-1].values[-1] = (self._name, self._text.removeprefix("\n"))
