"""Exit codes, and the error messages that a failed command prints."""

from __future__ import annotations

import contextlib
import errno
import os
import sys

import click

from streammesh.cli.option_variables import blame_variable

#: Path prefixes of streammesh and the standard library, to tell their frames from the application's.
_LIBRARY_PATHS = (__file__.rsplit(os.sep, 2)[0], os.__file__.rsplit(os.sep, 1)[0], "<")

EXIT_CODES = {
    0: "success",
    1: "the task, run or check failed",
    2: "invalid usage, option, name, URL or payload",
    3: "Redis is unreachable, too old or configured so that it could lose work",
    4: "the task, run, agent or other named object was not found",
    5: "timed out while waiting for a result",
    6: "conflict: the ID exists with a different payload, or the state does not allow the operation",
    130: "interrupted by SIGINT (an agent drains first)",
    143: "terminated by SIGTERM (an agent drains first)",
}

#: A supervised process has finished normally. This is not 0, because a handler can also exit the process with 0.
CLEAN_EXIT = 121
#: A supervised process has drained because of --max-tasks or --max-memory, and is to be replaced.
RECYCLED = 122


class Ended(Exception):
    """Exits the command with ``code``, and prints ``message`` unless it is empty."""

    def __init__(self, message: str = "", code: int = 1) -> None:
        super().__init__(message)
        self.code = code


class Missing(Ended):
    """The named object does not exist."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 4)


class WrongState(Ended):
    """The object's state does not allow the operation."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 6)


class Unread(Exception):
    """The reader closed stdout, as `| head` does."""


def code_of(error: BaseException) -> int:
    """Return the exit code for a streammesh error."""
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
    """Print the error to stderr and return the exit code."""
    if isinstance(error, Unread):
        # Drop the output that is still buffered.
        with contextlib.suppress(OSError, ValueError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    if isinstance(error, Ended):
        if str(error):
            _print_error(str(error), color)
        return error.code
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        error.show(sys.stderr)
        return 2
    if isinstance(error, click.ClickException):
        blame_variable(error)
        # Keep line breaks, because click formats some messages on several lines.
        _print_error(error.format_message(), color, lines=True)
        context = getattr(error, "ctx", None)
        if context is not None:
            click.echo(f"see: {context.command_path} --help", err=True)
        return 2
    if isinstance(error, click.Abort | KeyboardInterrupt):
        _print_error("interrupted", color)
        return 130
    import traceback

    from streammesh.errors import MeshError
    from streammesh.text.printable import indented

    if verbose:
        click.echo(indented("".join(traceback.format_exception(error)).rstrip()), err=True)
    if isinstance(error, MeshError):
        _print_error(str(error) or type(error).__name__, color)
        return code_of(error)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        _print_error(f"cannot write the output: {error.strerror}", color)
        return 1
    from streammesh.runtime.guarded_call import single_error

    error = single_error(error)
    frames = traceback.extract_tb(error.__traceback__)
    user_frames = [
        frame for frame in frames if not frame.filename.startswith(_LIBRARY_PATHS) and "-packages" not in frame.filename
    ]
    frame = user_frames[-1] if user_frames else frames[-1] if frames else None
    where = f" ({frame.filename}:{frame.lineno})" if frame else ""
    summary = f"{type(error).__name__}: {error}{where}; use -v for the traceback"
    if user_frames:
        _print_error(f"the application failed: {summary}", color)
    else:
        _print_error(f"internal error in streammesh: {summary}, and please report this bug", color)
    return 1


def _print_error(message: str, color: bool | None, *, lines: bool = False) -> None:
    from streammesh.text.printable import clean

    click.echo(f"{click.style('error:', fg='red', bold=True)} {clean(message, lines=lines)}", err=True, color=color)
