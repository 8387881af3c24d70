"""The look of the output: tables, values, JSON, times. Data goes to stdout, messages to stderr."""

from __future__ import annotations

import re
import secrets
import shutil
import sys
import time
import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

import click

from streammesh.wire.printable import clean, json_text
from streammesh.wire.times import duration, iso

T = TypeVar("T")

#: State of a task or an agent -> colour.
COLOURS = {
    "succeeded": "green",
    "ready": "green",
    "running": "cyan",
    "queued": "yellow",
    "delayed": "yellow",
    "starting": "yellow",
    "parked": "blue",
    "paused": "yellow",
    "stuck": "red",
    "waiting": "yellow",
    "unread": "yellow",
    "fired": "green",
    "dropped": "magenta",
    "open": "cyan",
    "decided": "green",
    "tie": "yellow",
    "no_majority": "yellow",
    "no_quorum": "red",
    "failed": "red",
    "dead": "red",
    "died": "red",
    "expired": "magenta",
    "cancelled": "magenta",
    "draining": "magenta",
}


#: Where the calendar of `datetime` ends, in ms since 1970.
_LAST = 253_402_300_800_000


class Output:
    """The output of one command, in the form that the global options ask for.

    ``json``: JSON for programs; ``quiet``: ids only, no notices; ``color``: always, never, or None for a terminal;
    ``time``: relative, iso or ms, or None for relative on a terminal and ISO elsewhere.
    """

    def __init__(self, *, json: bool, quiet: bool, color: bool | None, time: str | None) -> None:
        self._talk = color
        self.json = json
        self.quiet = quiet
        self.tty = sys.stdout.isatty()
        self.color = self.tty if color is None else color
        self.time = time or ("relative" if self.tty else "iso")
        self._width = shutil.get_terminal_size().columns if self.tty else 0
        # The program's own escapes carry this word until they are printed; those in foreign texts cannot.
        self._own = secrets.token_hex(8)
        self._styles = re.compile(rf"\x1b\[{self._own};([\d;]+)m")

    # -- data

    def line(self, text: str = "", *, lines: bool = False) -> None:
        """One line of data; ``lines``: a text whose newlines come from this program."""
        click.echo(self.safe(text, lines=lines), color=self.color)

    def part(self, text: str) -> None:
        """Text without an end of line, at once."""
        click.echo(self.safe(text, lines=True), nl=False, color=self.color)

    def object(self, value: Any) -> None:
        """One JSON object; indented for people at a terminal."""
        self.result(value)

    def lines(self, values: Iterable[Mapping[str, Any]]) -> None:
        """JSON Lines."""
        for value in values:
            click.echo(json_text(value))

    def listed(self, found: Iterable[T], json: Callable[[T], Mapping[str, Any]], id: Callable[[T], str]) -> bool:
        """Print a list for programs: JSON Lines, or with -q the ids alone. False where people read it."""
        if self.json:
            self.lines(map(json, found))
        elif self.quiet:
            for one in found:
                self.line(id(one))
        return self.json or self.quiet

    def table(
        self, heads: Sequence[str], rows: Sequence[Sequence[Any]], *, right: Iterable[str] = (), empty: str = ""
    ) -> None:
        """Aligned columns; on a terminal the last one is cut where the line ends. States have their colour. Without
        rows the notice ``empty``, where there is one.
        """
        if empty and not rows:
            self.note(empty)
            return
        for line in self.tabular(heads, rows, right=right):
            self.line(line)

    def tabular(self, heads: Sequence[str], rows: Iterable[Sequence[Any]], *, right: Iterable[str] = ()) -> list[str]:
        """The lines of a table. On a terminal that is too narrow for it, the columns of each row take several lines."""
        texts = [list(heads), *([clean(cell) for cell in row] for row in rows)]
        widths = [max(cells(row[i]) for row in texts) for i in range(len(heads))]
        flush = {heads.index(name) for name in right}
        if self._width and sum(widths[:-1]) + 2 * (len(heads) - 1) + min(20, widths[-1]) > self._width:
            return self._folded(texts, widths)
        lines = []
        for number, row in enumerate(texts):
            out = []
            for i, text in enumerate(row):
                last = i == len(row) - 1
                if last and self._width:
                    text = _cut(text, max(20, self._width - sum(widths[:-1]) - 2 * (len(heads) - 1)))
                pad = " " * (widths[i] - cells(text))
                shown = self.style(text, bold=True) if number == 0 else self.state(text)
                out.append(pad + shown if i in flush else shown if last else shown + pad)
            lines.append("  ".join(out).rstrip())
        return lines

    def _folded(self, texts: Sequence[Sequence[str]], widths: Sequence[int]) -> list[str]:
        """The lines of a table whose columns stand below each other where one line has no room for them."""
        room = max(20, self._width - 2)
        groups: list[list[int]] = [[]]
        for i, width in enumerate(widths):
            if groups[-1] and sum(min(widths[j], room) + 2 for j in groups[-1]) + min(width, room) > room:
                groups.append([])
            groups[-1].append(i)
        lines = []
        for number, row in enumerate(texts):
            for group in groups:
                out = []
                for i in group:
                    text = _cut(row[i], room)
                    shown = self.style(text, bold=True) if number == 0 else self.state(text)
                    out.append(shown + " " * (min(widths[i], room) - cells(text)))
                line = "  ".join(out).rstrip()
                if line or group is groups[0]:
                    lines.append(line if group is groups[0] else f"  {line}")
        return lines

    def pairs(self, pairs: Iterable[tuple[str, Any]]) -> None:
        """One thing as ``name  value`` lines, without the empty ones; long values go over several lines, indented."""
        listed = [(clean(name), value) for name, value in pairs if value not in (None, "")]
        width = max((len(name) for name, _ in listed), default=0)
        for name, value in listed:
            text = clean(value, lines=True).rstrip("\n").replace("\n", "\n" + " " * (width + 2))
            self.line(f"{self.style(name.ljust(width), bold=True)}  {self.state(text)}", lines=True)

    def result(self, value: Any) -> None:
        """A JSON value as data."""
        self.line(self.value(value), lines=True)

    def value(self, value: Any) -> str:
        """A JSON value in text: pretty at a terminal, one line elsewhere."""
        return json_text(value, indent=2 if self.tty else None)

    # -- messages

    def note(self, text: str) -> None:
        """A notice on stderr, not with -q."""
        if not self.quiet:
            click.echo(self.safe(text), err=True, color=self._talk)

    def warn(self, text: str) -> None:
        """A warning on stderr, also with -q."""
        click.echo(f"{click.style('warning:', fg='yellow')} {self.safe(text)}", err=True, color=self._talk)

    def bad(self, text: str) -> None:
        """The outcome of one of many, on stderr; a state in it keeps its colour there."""
        click.echo(self.safe(text), err=True, color=self._talk)

    # -- style

    def safe(self, text: str, *, lines: bool = False) -> str:
        """Every text leaves here: it keeps the program's own styles, and loses all other control characters of a
        terminal."""
        if text.isprintable():
            return text
        # Every second part holds the numbers of a style.
        parts = self._styles.split(text)
        return "".join(f"\x1b[{part}m" if n % 2 else clean(part, lines=lines) for n, part in enumerate(parts))

    def style(self, text: str, **how: Any) -> str:
        return click.style(clean(text), **how).replace("\x1b[", f"\x1b[{self._own};") if self.color and text else text

    def state(self, text: str) -> str:
        """A word for a state, or a remark that begins with ``!`` or ``‖``, in its colour."""
        colour = COLOURS.get(text) or {"! ": "red", "‖ ": "yellow"}.get(text[:2])
        return self.style(text, fg=colour) if colour else text

    def moment(self, value: str | float | None, now_ms: float | None = None) -> str:
        """A point in time (ISO text, or ms) in the form that the options ask for."""
        if value in (None, ""):
            return ""
        ms = milliseconds(value)
        if ms is None:
            return str(value)
        if self.time == "ms":
            return str(int(ms))
        if self.time == "iso":
            return iso(ms)
        apart = (time.time() * 1000 if now_ms is None else now_ms) - ms
        return f"{duration(apart / 1000)} ago" if apart >= 0 else f"in {duration(-apart / 1000)}"


def milliseconds(value: str | float | None) -> float | None:
    """ms since 1970 of ISO text or of a number in text; None when it is no point in time."""
    if value is None:
        return None
    try:
        ms = float(value)
    except ValueError:
        try:
            ms = datetime.fromisoformat(str(value)).timestamp() * 1000
        except (ValueError, OverflowError):
            return None
    return ms if 0 <= ms < _LAST else None


def cells(text: str) -> int:
    """How many columns of a terminal the text takes."""
    if text.isascii():
        return len(text)
    return sum(0 if unicodedata.combining(c) else 2 if unicodedata.east_asian_width(c) in "WF" else 1 for c in text)


def _cut(text: str, width: int) -> str:
    if cells(text) <= width:
        return text
    while cells(text) > width - 1:
        text = text[:-1]
    return text + "…"
