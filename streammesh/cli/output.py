"""Format tables, values, JSON and timestamps. Data goes to stdout, and messages go to stderr."""

from __future__ import annotations

import re
import secrets
import shutil
import sys
import time
import unicodedata
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, TypeVar

import click

from streammesh.text.printable import clean, json_text
from streammesh.wire.times import duration, epoch_ms, iso

T = TypeVar("T")

#: State -> color.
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


#: The end of the year 9999, which is the limit of `datetime`.
_MAX_TIMESTAMP_MS = 253_402_300_800_000


class Output:
    """A command's output, formatted as the global options specify.

    ``color`` is None to use color only on a terminal. ``time`` is relative, iso or ms. If it is None, timestamps are
    relative on a terminal and ISO 8601 elsewhere.
    """

    def __init__(self, *, json: bool, quiet: bool, color: bool | None, time: str | None) -> None:
        self._stderr_color = color
        self.json = json
        self.quiet = quiet
        self.tty = sys.stdout.isatty()
        self.color = self.tty if color is None else color
        self.time = time or ("relative" if self.tty else "iso")
        self._width = shutil.get_terminal_size().columns if self.tty else 0
        # Our escape sequences carry this random token until they are printed, so user data cannot forge them.
        self._style_token = secrets.token_hex(8)
        self._styles = re.compile(rf"\x1b\[{self._style_token};([\d;]+)m")

    # -- data

    def line(self, text: str = "", *, lines: bool = False) -> None:
        """Print a line of data. Newlines in ``text`` are kept only if ``lines`` is true."""
        click.echo(self.safe(text, lines=lines), color=self.color)

    def part(self, text: str) -> None:
        """Print text immediately, without a trailing newline."""
        click.echo(self.safe(text, lines=True), nl=False, color=self.color)

    def object(self, value: Any) -> None:
        """Print one JSON object, indented on a terminal."""
        self.result(value)

    def lines(self, values: Iterable[Mapping[str, Any]]) -> None:
        """Print JSON Lines."""
        for value in values:
            click.echo(json_text(value))

    def report(self, value: Any, text: str) -> None:
        """Print a command's only result: the object ``value`` for --json, and otherwise the line ``text``."""
        self.object(value) if self.json else self.line(text)

    def item(self, value: Mapping[str, Any], text: str) -> None:
        """Like `report`, for one of several results. Its JSON stays on one line."""
        self.lines([value]) if self.json else self.line(text)

    def listed(self, found: Iterable[T], json: Callable[[T], Mapping[str, Any]], id: Callable[[T], str]) -> bool:
        """Print JSON Lines for --json or IDs for -q. Return False if neither is set and nothing was printed."""
        if self.json:
            self.lines(map(json, found))
        elif self.quiet:
            for item in found:
                self.line(id(item))
        return self.json or self.quiet

    def table(
        self, heads: Sequence[str], rows: Sequence[Sequence[Any]], *, right: Iterable[str] = (), empty: str = ""
    ) -> None:
        """Print a table, or the notice ``empty`` if there are no rows. A terminal's width truncates the last column."""
        if empty and not rows:
            self.note(empty)
            return
        for line in self.tabular(heads, rows, right=right):
            self.line(line)

    def tabular(self, heads: Sequence[str], rows: Iterable[Sequence[Any]], *, right: Iterable[str] = ()) -> list[str]:
        """Return the lines of a table. If the terminal is too narrow, each row wraps onto several lines."""
        texts = [list(heads), *([clean(cell) for cell in row] for row in rows)]
        widths = [max(cells(row[i]) for row in texts) for i in range(len(heads))]
        right_aligned = {heads.index(name) for name in right}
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
                out.append(pad + shown if i in right_aligned else shown if last else shown + pad)
            lines.append("  ".join(out).rstrip())
        return lines

    def _folded(self, texts: Sequence[Sequence[str]], widths: Sequence[int]) -> list[str]:
        """Return the lines of a table whose rows wrap onto several lines."""
        max_width = max(20, self._width - 2)
        groups: list[list[int]] = [[]]
        for i, width in enumerate(widths):
            if (
                groups[-1]
                and sum(min(widths[j], max_width) + 2 for j in groups[-1]) + min(width, max_width) > max_width
            ):
                groups.append([])
            groups[-1].append(i)
        lines = []
        for number, row in enumerate(texts):
            for group in groups:
                out = []
                for i in group:
                    text = _cut(row[i], max_width)
                    shown = self.style(text, bold=True) if number == 0 else self.state(text)
                    out.append(shown + " " * (min(widths[i], max_width) - cells(text)))
                line = "  ".join(out).rstrip()
                if line or group is groups[0]:
                    lines.append(line if group is groups[0] else f"  {line}")
        return lines

    def pairs(self, pairs: Iterable[tuple[str, Any]]) -> None:
        """Print ``name  value`` lines, omitting empty values and indenting multi-line values."""
        listed = [(clean(name), value) for name, value in pairs if value not in (None, "")]
        width = max((len(name) for name, _ in listed), default=0)
        for name, value in listed:
            text = clean(value, lines=True).rstrip("\n").replace("\n", "\n" + " " * (width + 2))
            self.line(f"{self.style(name.ljust(width), bold=True)}  {self.state(text)}", lines=True)

    def result(self, value: Any) -> None:
        """Print a value as JSON."""
        self.line(self.value(value), lines=True)

    def value(self, value: Any) -> str:
        """Return a value as JSON, indented on a terminal and on one line elsewhere."""
        return json_text(value, indent=2 if self.tty else None)

    # -- messages

    def note(self, text: str) -> None:
        """Print a notice to stderr, unless -q is set."""
        if not self.quiet:
            click.echo(self.safe(text), err=True, color=self._stderr_color)

    def warn(self, text: str) -> None:
        """Print a warning to stderr, even if -q is set."""
        click.echo(f"{click.style('warning:', fg='yellow')} {self.safe(text)}", err=True, color=self._stderr_color)

    def bad(self, text: str) -> None:
        """Print the failure of one item to stderr, keeping its colors."""
        click.echo(self.safe(text), err=True, color=self._stderr_color)

    # -- style

    def safe(self, text: str, *, lines: bool = False) -> str:
        """Neutralize terminal control characters, except those added by `style`. All output must pass through here."""
        if text.isprintable():
            return text
        # The odd-numbered parts are the SGR parameters of our own styles.
        parts = self._styles.split(text)
        return "".join(f"\x1b[{part}m" if n % 2 else clean(part, lines=lines) for n, part in enumerate(parts))

    def style(self, text: str, **attributes: Any) -> str:
        return (
            click.style(clean(text), **attributes).replace("\x1b[", f"\x1b[{self._style_token};")
            if self.color and text
            else text
        )

    def state(self, text: str) -> str:
        """Color a state name, or a remark that starts with ``!`` or ``‖``."""
        colour = COLOURS.get(text) or {"! ": "red", "‖ ": "yellow"}.get(text[:2])
        return self.style(text, fg=colour) if colour else text

    def moment(self, value: str | float | None, now_ms: float | None = None) -> str:
        """Format a timestamp (ISO 8601 or epoch milliseconds) as --time specifies."""
        if value in (None, ""):
            return ""
        ms = milliseconds(value)
        if ms is None:
            return str(value)
        if self.time == "ms":
            return str(int(ms))
        if self.time == "iso":
            return iso(ms)
        age_ms = (time.time() * 1000 if now_ms is None else now_ms) - ms
        return f"{duration(age_ms / 1000)} ago" if age_ms >= 0 else f"in {duration(-age_ms / 1000)}"


def milliseconds(value: str | float | None) -> float | None:
    """Convert an ISO 8601 string or a number to epoch milliseconds. Return None if it is not a valid timestamp."""
    if value is None:
        return None
    try:
        ms: float | None = float(value)
    except ValueError:
        ms = epoch_ms(value)
    return ms if ms is not None and 0 <= ms < _MAX_TIMESTAMP_MS else None


def cells(text: str) -> int:
    """Return the width of ``text`` in terminal columns."""
    if text.isascii():
        return len(text)
    return sum(0 if unicodedata.combining(c) else 2 if unicodedata.east_asian_width(c) in "WF" else 1 for c in text)


def _cut(text: str, width: int) -> str:
    if cells(text) <= width:
        return text
    fitting = next(at for at, used in enumerate(accumulate(map(cells, text))) if used >= width)
    return text[:fitting] + "…"
