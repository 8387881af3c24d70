"""Read the files and standard input that commands accept as ``@FILE`` and ``-``."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import IO

import click

from streammesh.errors import PayloadError
from streammesh.posix_features import HAS_POSIX
from streammesh.text.text_files import describe_read_error, read_text_file, select_encoding


def read_text(source: str, what: str) -> str:
    """Return the text of ``@file`` or ``-`` (stdin), with its line endings unchanged. Raises UsageError."""
    with _reporting_errors(source, what):
        if source != "-":
            return read_text_file(_path(source))
        if sys.stdin.isatty():
            keys = "Ctrl-D" if HAS_POSIX else "Ctrl-Z and Enter"
            click.echo(f"reading the {what} from the terminal; end it with {keys}", err=True)
        elif isinstance(sys.stdin, io.TextIOWrapper):
            select_encoding(sys.stdin)
        return sys.stdin.read().removeprefix("\ufeff")


def read_json_text(argument: str, what: str) -> str:
    """Return the JSON text of an option that takes ``JSON``, ``@file`` or ``-``. Raises UsageError."""
    if argument != "-" and not argument.startswith("@"):
        return argument
    text = read_text(argument, what)
    if not text.strip():
        raise click.UsageError(f"{_name(argument)} is empty; expected the {what} as JSON")
    return text


def read_json_records(source: str, what: str) -> Iterator[tuple[str, int, str | bytes]]:
    """Yield ("line" or "item", number, JSON text) for each record of a JSON Lines file or a JSON array.

    Lines are read lazily and are not validated. Raises UsageError.
    """
    from streammesh.serialization import codec

    with _reporting_errors(source, what), _open_lines(source) as file:
        stripped = ((number, line.removeprefix("\ufeff")) for number, line in enumerate(file, 1))
        lines: Iterator[tuple[int, str]] = ((number, line) for number, line in stripped if line.strip())
        head = list(islice(lines, 5))
        if not head:
            return
        lines = chain(head, lines)
        starts = [line.strip() for _, line in head]
        # Read line by line, a formatted document would yield its innermost objects as records.
        opening = next((line for line in starts if line.startswith(("{", "["))), "")
        if opening == "{":
            raise click.UsageError(
                f"{_name(source)} has objects that span several lines; put each on one line (jq -c), or in a JSON array"
            )
        first_record_is_array = opening.endswith("]") and any(line.startswith(("{", "[")) for line in starts[1:])
        if not opening.startswith("[") or first_record_is_array:
            yield from (("line", number, line) for number, line in lines)
            return
        text = "".join(line for _, line in lines)
        try:
            items = codec.decode(text, limit=sys.maxsize, depth=codec.MAX_DEPTH + 1, what="JSON array")
        except PayloadError as error:
            raise click.UsageError(f"{_name(source)}: {error}") from None
        for number, item in enumerate(items, 1):
            yield "item", number, codec.encode(item, limit=sys.maxsize)


@contextmanager
def _open_lines(source: str) -> Iterator[IO[str]]:
    # With surrogateescape, a line that is not UTF-8 fails alone when it is parsed.
    if source != "-":
        with _path(source).open(encoding="utf-8", errors="surrogateescape") as file:
            select_encoding(file)
            yield file
        return
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(errors="surrogateescape", newline=None)
        select_encoding(sys.stdin)
    yield sys.stdin


@contextmanager
def _reporting_errors(source: str, what: str) -> Iterator[None]:
    try:
        yield
    except (OSError, UnicodeDecodeError) as error:
        reason = describe_read_error(error)
        raise click.UsageError(f"the {what} cannot be read from {_name(source)}: {reason}") from None


def _path(source: str) -> Path:
    return Path(source.removeprefix("@")).expanduser()


def _name(source: str) -> str:
    return "standard input" if source == "-" else source.removeprefix("@")
