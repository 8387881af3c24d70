"""How a command ends: the exit codes, and the messages on stderr when it failed."""

from __future__ import annotations

import contextlib
import errno
import os
import sys

import click

__all__ = [
    "EXIT_CODES",
    "IN_ORDER",
    "Ended",
    "Missing",
    "Refused",
    "Unread",
    "code_of",
    "report",
]


#: How files of this package and of Python begin. Installed code lies in a folder of packages.
_OURS = (__file__.rsplit(os.sep, 2)[0], os.__file__.rsplit(os.sep, 1)[0], "<")

EXIT_CODES = {
    0: "done; the task succeeded; the mesh is healthy",
    1: "what was asked about failed: the task failed, doctor found a fault",
    2: "wrong usage, option, name, URL or payload",
    3: "the server cannot be reached, is too old or would lose work",
    4: "no such task, run, step, question, schedule, vote, auction, agent, capability or dead letter",
    5: "waited long enough; the outcome is still open",
    6: "refused: known id with another payload, not in a state for that",
    130: "interrupted (agents: after a clean drain)",
    143: "terminated (agents: after a clean drain)",
}

#: A process of several has ended by itself, in order. It is no 0: a handler's code may end its process by that.
IN_ORDER = 121
#: A supervised process has drained because of --max-tasks or --max-memory, and is to be replaced.
RECYCLED = 122


class Ended(Exception):
    """A command that ends with ``code``; ``message`` says why (nothing is printed when it is empty)."""

    def __init__(self, message: str = "", code: int = 1) -> None:
        super().__init__(message)
        self.code = code


class Missing(Ended):
    """The named thing does not exist."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 4)


class Refused(Ended):
    """It exists, but not in a state for that."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 6)


class Unread(Exception):
    """The reader of the output has closed it (`| head`)."""


def code_of(error: BaseException) -> int:
    """The exit code that an error of the engine stands for."""
    from streammesh import errors

    table: list[tuple[type[BaseException], int]] = [
        (errors.ServerUnfit, 3),
        (errors.ConfigError, 2),
        (errors.StoreUnavailable, 3),
        (errors.PayloadError, 2),
        (errors.PayloadConflict, 6),
        (errors.TaskNotFound, 4),
        (errors.RunNotFound, 4),
        (errors.StepNotFound, 4),
        (errors.QuestionNotFound, 4),
        (errors.QuestionClosed, 6),
        (errors.RunConflict, 6),
        (errors.ScheduleNotFound, 4),
        (errors.VoteNotFound, 4),
        (errors.AuctionNotFound, 4),
        (errors.VoteConflict, 6),
        (errors.BallotRefused, 6),
        (errors.ResultTimeout, 5),
        (errors.UnknownAgent, 4),
        (errors.NoCapableAgent, 4),
        (errors.RequestTimeout, 5),
    ]
    return next((code for kind, code in table if isinstance(error, kind)), 1)


def report(error: BaseException, *, verbose: bool, color: bool | None = None) -> int:
    """Print the error on stderr, in one line of cause and cure, and return the exit code."""
    if isinstance(error, Unread):
        # Drop the output that is still buffered.
        with contextlib.suppress(OSError, ValueError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    if isinstance(error, Ended):
        if str(error):
            _say(str(error), color)
        return error.code
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        error.show(sys.stderr)
        return 2
    if isinstance(error, click.ClickException):
        # Its lines are click's own, around words that the user typed.
        _say(error.format_message(), color, lines=True)
        context = getattr(error, "ctx", None)
        if context is not None:
            click.echo(f"see: {context.command_path} --help", err=True)
        return 2
    if isinstance(error, click.Abort | KeyboardInterrupt):
        _say("interrupted", color)
        return 130
    import traceback

    from streammesh.errors import MeshError
    from streammesh.wire.printable import indented

    if verbose:
        click.echo(indented("".join(traceback.format_exception(error)).rstrip()), err=True)
    if isinstance(error, MeshError):
        _say(str(error) or type(error).__name__, color)
        return code_of(error)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        _say(f"the output cannot be written: {error.strerror}", color)
        return 1
    from streammesh.runtime.guarded_call import single_error

    error = single_error(error)
    frames = traceback.extract_tb(error.__traceback__)
    own = [one for one in frames if not one.filename.startswith(_OURS) and "-packages" not in one.filename]
    frame = own[-1] if own else frames[-1] if frames else None
    where = f" ({frame.filename}:{frame.lineno})" if frame else ""
    if own:
        _say(f"the application failed: {type(error).__name__}: {error}{where}; -v shows all of it", color)
        return 1
    _say(
        f"a fault in streammesh itself: {type(error).__name__}: {error}{where}; -v shows all of it, please report it",
        color,
    )
    return 1


def _say(message: str, color: bool | None, *, lines: bool = False) -> None:
    from streammesh.wire.printable import clean

    click.echo(f"{click.style('error:', fg='red', bold=True)} {clean(message, lines=lines)}", err=True, color=color)
