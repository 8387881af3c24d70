"""Enumerate all commands, with arguments that refer to objects in a mesh."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import click

from streammesh.cli.main import root
from streammesh.cli.session import Command

#: Commands that run until they are stopped. Other commands cover their output.
ENDLESS = frozenset(("agent", "dev", "web", "bridge", "run stream"))


def every() -> Iterator[tuple[str, Command]]:
    """Yield ``("task ls", command)`` for each command that exits by itself."""

    def walk(group: click.Group, context: click.Context, above: str) -> Iterator[tuple[str, Command]]:
        for name in group.list_commands(context):
            found = group.get_command(context, name)
            if isinstance(found, click.Group):
                yield from walk(found, context, f"{above}{name} ")
            elif isinstance(found, Command) and ENDLESS.isdisjoint((name, above + name)):
                yield above + name, found

    yield from walk(root, click.Context(root), "")


def words(name: str, command: Command, there: Mapping[str, str]) -> list[str]:
    """Return a command's arguments. ``there`` maps a kind of object, such as task or run, to an existing name."""
    noun = name.partition(" ")[0]
    kind = {"dead": "letter", "trace": "task", "agents": "agent", "gossip": "key", "caps": "capability"}.get(noun, noun)
    values = {
        "id": there.get(kind, ""),
        "ids": there.get(kind, ""),
        "name": there["schedule"] if noun == "schedule" else "approved",
        "names": there["schedule"],
        "agents": there["agent"],
        "agent": there["agent"],
        "capabilities": there["capability"],
        "capability": there["capability"],
        "correlation": there["task"],
        "workflow": there["workflow"],
        "key": there["key"],
        "value": there["word"],
        "question": there["word"],
        "shell": "bash",
        "functions": "tests.cli.task_app:greet",
        "queue": there["rq"],
        "file": there["word"],
        "word": "",
    }
    found = name.split()
    for parameter in command.params:
        if isinstance(parameter, click.Argument):
            if (
                parameter.name in values
                and (parameter.required or parameter.name in ("id", "ids", "agents"))
                and name != "task tail"
            ):
                found.append(values[parameter.name])
            elif parameter.required or parameter.name == "choice":
                found += [there["word"], "other"] if parameter.name == "options" else [there["word"]]
        elif parameter.name == "timeout":
            found += ["--timeout", "50ms"] if name != "run start" else []
    more = {
        "task tail": ["--no-follow"],
        "top": ["--count", "1", "--interval", "100ms"],
        "info": ["--sample", "0"],
        "run fork": ["--from", "a.1"],
        "run replay": ["--app", "tests.cli.workflow_app:agent"],
        "schedule add": ["-w", there["workflow"], "--every", "1h"],
        "vote open": ["--no-wait"],
        "vote cast": ["--as", there["agent"]],
        "gossip set": ["--agent", there["agent"]],
        "acl": ["--role", "observer"],
        # Any file with enough characters works as a token.
        "inbox link": ["--token-file", __file__],
        "erase": ["--run", there["run"], "--dry-run"],
        "prune": ["--older-than", "0", "--dry-run"],
        "dead rm": ["-y"],
        "dead replay": ["-y"],
    }
    return found + more.get(name, [])
