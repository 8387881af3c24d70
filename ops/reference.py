"""Generates the reference: replaces everything after the marker in each generated page of docs/reference.

The Python API and the errors come from docstrings and signatures, the commands from their help texts, and the events
from the table of event types. tests/docs/test_reference.py fails if a page is out of date.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import Any

import click

from ops import api_reference
from streammesh import errors
from streammesh.cli.exit_codes import EXIT_CODES
from streammesh.cli.main import SECTIONS, root
from streammesh.wire.event_types import EVENTS

__all__ = ["PAGES", "REFERENCE", "main", "renewed"]

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"
MARK = "<!-- ops/reference writes all that follows. -->\n"


def _text(thing: Any) -> str:
    """Return a docstring as Markdown."""
    text = inspect.getdoc(thing) or ""
    text = re.sub(r"``([^`]+)``", r"`\1`", text)
    return re.sub(r"`streammesh\.(?=[A-Z])", "`", text)


def _first(thing: Any) -> str:
    """Return the first paragraph of a docstring, on one line."""
    return " ".join(_text(thing).partition("\n\n")[0].split())


def commands() -> Iterator[str]:
    """Yield every command with its arguments and options, as `--help` shows them."""
    context = click.Context(root, info_name="streammesh")
    yield "## Overview\n\n| Command | Purpose | Subcommands |\n|---|---|---|"
    for section in SECTIONS.values():
        for name, (_, purpose) in section.items():
            group = root.get_command(context, name)
            inside = group.list_commands(context) if isinstance(group, click.Group) else []
            yield f"| `streammesh {name}` | {purpose} | {' '.join(f'`{word}`' for word in inside)} |"
    yield "\n## Exit codes\n\n| Exit code | Meaning |\n|---|---|"
    yield from (f"| {code} | {meaning} |" for code, meaning in EXIT_CODES.items())
    yield "\n## All commands\n"
    for names in SECTIONS.values():
        for name in names:
            command = root.get_command(context, name)
            assert command is not None
            yield from _command(command, click.Context(command, info_name=name, parent=context))


def _command(command: click.Command, context: click.Context) -> Iterator[str]:
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            one = command.get_command(context, name)
            assert one is not None
            yield from _command(one, click.Context(one, info_name=name, parent=context))
        return
    words = command.collect_usage_pieces(context)
    yield f"### {context.command_path}\n"
    yield f"`{' '.join([context.command_path, *words])}`\n"
    yield f"{inspect.cleandoc(command.help or '')}\n"
    options = [
        param for param in command.get_params(context) if isinstance(param, click.Option) and "--help" not in param.opts
    ]
    rows = [row for option in options if (row := option.get_help_record(context))]
    if rows:
        yield "| Option | Meaning |\n|---|---|"
        cells = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in rows]
        yield from (f"| `{option}` | {about} |" for option, about in cells)
        yield ""


def events() -> Iterator[str]:
    yield "| Type | Meaning |\n|---|---|"
    yield from (f"| `{kind}` | {about} |" for kind, about in EVENTS.items())


def error_list() -> Iterator[str]:
    """Yield the exception hierarchy as a nested list."""
    yield "## All errors\n"

    def below(kind: type[BaseException], depth: int) -> Iterator[str]:
        for subclass in kind.__subclasses__():
            if subclass.__module__ == errors.__name__:
                yield f"{'  ' * depth}- `{subclass.__name__}`: {_first(subclass)}"
                yield from (indent(f"\n{more}\n", "  " * (depth + 1)) for more in _text(subclass).split("\n\n")[1:])
                yield from below(subclass, depth + 1)

    yield from below(errors.MeshError, 0)


#: Page -> the generator of the text after its marker.
PAGES: dict[str, Callable[[], Iterator[str]]] = {
    "api.md": api_reference.index,
    **{f"api/{page}": partial(api_reference.subject, page) for page in api_reference.SUBJECTS},
    "commands.md": commands,
    "errors.md": error_list,
    "events.md": events,
}


def renewed(page: str) -> str:
    """Return the up-to-date text of a page."""
    head, mark, _ = (REFERENCE / page).read_text(encoding="utf-8").partition(MARK)
    assert mark, f"{page} has no mark"
    return f"{head}{MARK}\n" + "\n".join(PAGES[page]()).rstrip() + "\n"


def main() -> None:
    """Write all pages."""
    for page in PAGES:
        (REFERENCE / page).write_text(renewed(page), encoding="utf-8")
        print(f"docs/reference/{page}")


if __name__ == "__main__":
    main()
