"""Generates the reference: replaces everything after the marker in each generated page of docs/reference.

The public API and the errors come from docstrings and signatures, commands from their help, events from the table of
their types. (The table of keys is held to its module by tests/docs/test_pages.py.) tests/docs/test_reference.py fails
where a page is out of date.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
import typing
from collections.abc import Callable, Iterator
from pathlib import Path
from textwrap import indent
from typing import Any

import click

import streammesh
from streammesh import errors, sync, testing
from streammesh.cli.exit_codes import EXIT_CODES
from streammesh.cli.main import SECTIONS, root
from streammesh.client.many_tasks import MapOptions
from streammesh.declarations.declared import Options
from streammesh.limits.limit_store import Limits
from streammesh.runs.inbox import Inbox
from streammesh.runs.saga import Saga
from streammesh.scheduling.schedules import ScheduleOptions
from streammesh.tasks.dead_letters import DeadLetters
from streammesh.voting.motion import VoteOptions
from streammesh.voting.scatter_gather import CollectOptions
from streammesh.wire.event_types import EVENTS

__all__ = ["PAGES", "REFERENCE", "main", "renewed"]

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference"
MARK = "<!-- ops/reference writes all that follows. -->\n"
#: Classes that users instantiate.
MADE = ("Agent", "Bid", "Defer", "Refusal", "Refuse", "Reject", "Retry", "Throttled", "Veto")
#: Classes that users reach through an attribute, and that `streammesh` does not export.
REACHED = {"mesh.dead": DeadLetters, "mesh.inbox": Inbox, "mesh.limits": Limits, "run.saga": Saga}

#: Internal fields of public dataclasses.
INNER = frozenset(("beside", "chunks", "emitted", "line", "loop", "report", "settle", "stride", "waits"))

#: The methods that share keyword options, and the TypedDict of those options.
OPTIONS: dict[str, Any] = {
    "with_options": Options,
    "Mesh.map": MapOptions,
    "Mesh.vote and Run.vote": VoteOptions,
    "Mesh.collect": CollectOptions,
    "Agent.cron and Agent.every": ScheduleOptions,
}


def api() -> Iterator[str]:
    """Every public name, with its methods."""
    yield "## streammesh\n"
    for name in streammesh.__all__:
        if name != "errors":
            yield from _described(name, getattr(streammesh, name))
    yield "## Objects reached through a client or a run\n"
    for name, part in REACHED.items():
        yield from _described(name, part)
    yield "## Shared options\n"
    for name, options in OPTIONS.items():
        yield f"### {name}\n\n{_text(options)}\n"
        yield from (f"- `{word}: {kind.__forward_arg__}`" for word, kind in options.__annotations__.items())
        yield ""
    yield "## streammesh.sync\n"
    yield f"{_text(sync)}\n"
    yield from (f"- `{name}`: {_first(getattr(sync, name))}" for name in sync.__all__)
    yield "\n## streammesh.testing\n"
    for name in testing.__all__:
        yield from _described(name, getattr(testing, name))


def _described(name: str, thing: Any) -> Iterator[str]:
    yield f"### {name}\n"
    if inspect.isfunction(thing):
        yield f"`{name}{_signature(thing)}`\n"
    elif name in MADE:
        yield f"`{name}{_signature(thing.__init__)}`\n"
    yield f"{_text(thing if inspect.isclass(thing) or inspect.isfunction(thing) else type(thing))}\n"
    if inspect.isclass(thing):
        if dataclasses.is_dataclass(thing) and name not in MADE:
            fields = [f"`{one.name}: {one.type}`" for one in dataclasses.fields(thing) if one.name not in INNER]
            if fields:
                yield f"Fields: {', '.join(fields)}.\n"
        for word, member in _members(thing):
            yield from _member(word, member)


def _members(thing: type) -> Iterator[tuple[str, Any]]:
    """Public methods and properties, in the order of the code; those of its own bases first."""
    found = {
        word: member
        for one in reversed(thing.__mro__)
        if one.__module__.startswith("streammesh")
        for word, member in vars(one).items()
    }
    for word, member in found.items():
        if (
            not word.startswith("_")
            and word not in ("of", "make")
            and (callable(member) or isinstance(member, property | classmethod | staticmethod))
        ):
            yield word, member


def _member(word: str, member: Any) -> Iterator[str]:
    if isinstance(member, property):
        yield f"- `{word}`\n\n{indent(_text(member), '  ')}\n"
        return
    function = getattr(member, "__func__", member)
    kind = "async " if inspect.iscoroutinefunction(function) else ""
    for one in typing.get_overloads(function) or [function]:
        yield f"- `{kind}{word}{_signature(one)}`"
    yield f"\n{indent(_text(function), '  ')}\n"


def _signature(function: Callable[..., Any]) -> str:
    """As it stands in the code, on every Python: without quotes, and without ``self``."""
    parts: list[str] = []
    before = None
    for one in inspect.signature(function).parameters.values():
        if one.name in ("self", "cls"):
            before = one.kind
            continue
        if before is one.POSITIONAL_ONLY and one.kind is not before:
            parts += ["/"] if parts else []
        if one.kind is one.KEYWORD_ONLY and before not in (one.KEYWORD_ONLY, one.VAR_POSITIONAL):
            parts.append("*")
        stars = "*" if one.kind is one.VAR_POSITIONAL else "**" if one.kind is one.VAR_KEYWORD else ""
        kind = f": {one.annotation}" if isinstance(one.annotation, str) else ""
        default = "…" if callable(one.default) else repr(one.default)
        parts.append(f"{stars}{one.name}{kind}" + ("" if one.default is one.empty else f" = {default}"))
        before = one.kind
    returned = inspect.signature(function).return_annotation
    return f"({', '.join(parts)})" + (f" -> {returned}" if isinstance(returned, str) and returned != "None" else "")


def _text(thing: Any) -> str:
    """A docstring as Markdown; its examples are indented by four."""
    text = inspect.getdoc(thing) or ""
    text = re.sub(r"``([^`]+)``", r"`\1`", text)
    return re.sub(r"`streammesh\.(?=[A-Z])", "`", text)


def _first(thing: Any) -> str:
    """Its first paragraph, in one line."""
    return " ".join(_text(thing).partition("\n\n")[0].split())


def commands() -> Iterator[str]:
    """Every command with its arguments and options, as `--help` has them."""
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
    options = [one for one in command.get_params(context) if isinstance(one, click.Option) and "--help" not in one.opts]
    rows = [row for one in options if (row := one.get_help_record(context))]
    if rows:
        yield "| Option | Meaning |\n|---|---|"
        cells = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in rows]
        yield from (f"| `{option}` | {about} |" for option, about in cells)
        yield ""


def events() -> Iterator[str]:
    yield "| Type | Meaning |\n|---|---|"
    yield from (f"| `{kind}` | {about} |" for kind, about in EVENTS.items())


def error_list() -> Iterator[str]:
    """Every error, each under those that it is a kind of."""
    yield "## All errors\n"

    def below(kind: type[BaseException], depth: int) -> Iterator[str]:
        for one in kind.__subclasses__():
            if one.__module__ == errors.__name__:
                yield f"{'  ' * depth}- `{one.__name__}`: {_first(one)}"
                yield from (indent(f"\n{more}\n", "  " * (depth + 1)) for more in _text(one).split("\n\n")[1:])
                yield from below(one, depth + 1)

    yield from below(errors.MeshError, 0)


#: Page -> what is written after its mark.
PAGES: dict[str, Callable[[], Iterator[str]]] = {
    "api.md": api,
    "commands.md": commands,
    "errors.md": error_list,
    "events.md": events,
}


def renewed(page: str) -> str:
    """The text of a page as it should be."""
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
