"""Builds the shell commands that messages and pages print, so that a pasted one acts on what it was printed for."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

DEFAULT_MESH = "mesh"
#: The mesh that commands are for, and the one that the user's shell reaches without -N.
_meshes = ContextVar("streammesh.command_meshes", default=(DEFAULT_MESH, DEFAULT_MESH))


@contextmanager
def commands_for(mesh: str, implied: str | None = None) -> Iterator[None]:
    """Make the commands that are built in this context act on `mesh`. The CLI, the console and agents use it."""
    token = _meshes.set((mesh, implied or _meshes.get()[1]))
    try:
        yield
    finally:
        _meshes.reset(token)


def command_line(fixed: str, *values: object, options: Iterable[object] = (), mesh: str | None = None) -> str:
    """Return a `streammesh` command that is safe to paste into a shell.

    `fixed` is a literal with the subcommand and any constant options, such as "run fork --dry-run". The positional
    `values` and the `options` are quoted. `mesh` defaults to that of `commands_for`.
    """
    subcommand, hyphen, constant = fixed.partition(" -")
    arguments = [shlex.quote(str(value)) for value in values]
    flags = [*(shlex.quote(str(option)) for option in options), *filter(None, [hyphen.strip() + constant])]
    current, implied = _meshes.get()
    if {mesh or current, implied} != {DEFAULT_MESH}:
        flags += ["-N", shlex.quote(mesh or current)]
    looks_like_option = any(str(value).startswith("-") for value in values)
    words = [*flags, "--", *arguments] if looks_like_option else [*arguments, *flags]
    return " ".join(["streammesh", subcommand, *words])


def redis_line(*words: str) -> str:
    """Return a quoted `redis-cli` command, without connection options."""
    return shlex.join(["redis-cli", *words])


def with_commands(literal: str, mesh: str | None = None) -> str:
    """Replace each `$(dead ls)` in a constant text with its `command_line`, for tables that precede any mesh."""
    return re.sub(r"\$\((.*?)\)", lambda found: command_line(found[1], mesh=mesh), literal)
