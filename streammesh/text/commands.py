"""Builds the shell commands that messages and pages print, so that a pasted one acts on what it was printed for."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_DEFAULT_MESH = "mesh"
_mesh: ContextVar[str | None] = ContextVar("streammesh.printed_mesh", default=None)


@contextmanager
def commands_for(mesh: str) -> Iterator[None]:
    """Make the commands that are built in this context name `mesh`. The CLI and the console use it."""
    token = _mesh.set(mesh)
    try:
        yield
    finally:
        _mesh.reset(token)


def command_line(name: str, *values: object, options: Iterable[object] = (), mesh: str | None = None) -> str:
    """Return `streammesh NAME VALUES OPTIONS`, quoted for a shell. `name` is the subcommand, such as "run retry".

    `mesh` defaults to that of `commands_for`. It is named unless the command would reach it anyway.
    """
    arguments, flags = [str(value) for value in values], [str(option) for option in options]
    mesh = mesh or _mesh.get()
    if mesh and {mesh, os.environ.get("STREAMMESH_NAMESPACE") or _DEFAULT_MESH} != {_DEFAULT_MESH}:
        flags += ["-N", mesh]
    looks_like_option = any(argument.startswith("-") for argument in arguments)
    words = [*flags, "--", *arguments] if looks_like_option else [*arguments, *flags]
    return shlex.join(["streammesh", *name.split(), *words])
