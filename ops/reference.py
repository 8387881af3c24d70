"""Generates the reference: replaces everything after the marker in each generated page of docs/reference.

The Python API and the errors come from docstrings and signatures, the commands from their help texts, and the events
from the table of event types. The table of guarantees comes from the cells of tests/contract.
tests/docs/test_reference.py fails if a page is out of date.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from textwrap import indent
from typing import Any, NamedTuple

import click

from ops import api_reference
from streammesh import errors
from streammesh.cli.exit_codes import EXIT_CODES
from streammesh.cli.main import SECTIONS, root
from streammesh.wire.event_types import EVENTS

__all__ = ["PAGES", "REFERENCE", "main", "renewed"]

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"
MARK = "<!-- ops/reference writes all that follows. -->\n"
#: A command links to an earlier one if they share at least this many options. Fewer are easier to read in place.
MIN_SHARED_OPTIONS = 5


def _text(thing: Any) -> str:
    """Return a docstring as Markdown."""
    text = inspect.getdoc(thing) or ""
    text = re.sub(r"``([^`]+)``", r"`\1`", text)
    return re.sub(r"`streammesh\.(?=[A-Z])", "`", text)


def _first(thing: Any) -> str:
    """Return the first paragraph of a docstring, on one line."""
    return " ".join(_text(thing).partition("\n\n")[0].split())


class _Option(NamedTuple):
    flag: str
    usage: str
    help: str


def commands() -> Iterator[str]:
    """Yield every command with its arguments and options, as `--help` shows them."""
    top = click.Context(root, info_name="streammesh")
    yield "## Overview\n"
    for title, section in SECTIONS.items():
        yield f"- {title}: {', '.join(_link(name) for name in section)}"
    yield "\n## Exit codes\n\n| Exit code | Meaning |\n|---|---|"
    yield from (f"| {code} | {meaning} |" for code, meaning in EXIT_CODES.items())
    yield ""
    described: dict[str, list[_Option]] = {}
    for title, section in SECTIONS.items():
        yield f"## {title}\n"
        for name, (_, purpose) in section.items():
            context = _subcommand(top, name)
            yield f"### {context.command_path}\n"
            if not isinstance(context.command, click.Group):
                yield from _command(context, described)
                continue
            names = context.command.list_commands(context)
            yield f"{purpose} Subcommands: {', '.join(_link(f'{name} {inner}', inner) for inner in names)}.\n"
            for inner in names:
                yield f"#### {context.command_path} {inner}\n"
                yield from _command(_subcommand(context, inner), described)


def _subcommand(parent: click.Context, name: str) -> click.Context:
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None
    return click.Context(command, info_name=name, parent=parent)


def _command(context: click.Context, described: dict[str, list[_Option]]) -> Iterator[str]:
    """Yield the section of one command, and add the options that it describes in full to ``described``."""
    command, path = context.command, context.command_path.removeprefix("streammesh ")
    if arguments := [piece for piece in command.collect_usage_pieces(context) if piece != command.options_metavar]:
        yield f"Arguments: `{' '.join(arguments)}`\n"
    yield f"{inspect.cleandoc(command.help or '')}\n"
    options = [
        _Option(max(param.opts, key=len), *(" ".join(cell.split()) for cell in record))
        for param in command.get_params(context)
        if isinstance(param, click.Option) and "--help" not in param.opts and (record := param.get_help_record(context))
    ]
    if not options:
        return
    common = {earlier: [option for option in options if option in theirs] for earlier, theirs in described.items()}
    source = max(common, key=lambda earlier: len(common[earlier]), default="")
    shared = common[source] if source and len(common[source]) >= MIN_SHARED_OPTIONS else []
    described[path] = [option for option in options if option not in shared]
    yield from (f"- `{option.usage}`: {option.help}" for option in described[path])
    if shared:
        flags = ", ".join(f"`{option.flag}`" for option in shared)
        yield f"- {flags}: As in {_link(source)}."
    yield ""


def _link(path: str, text: str = "") -> str:
    return f"[`{text or path}`](#streammesh-{path.replace(' ', '-')})"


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
    "contract.md": lambda: import_module("tests.contract.table").page(),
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
