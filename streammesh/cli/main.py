"""The CLI entry point: the command table, the root help and the handling of exit codes."""

from __future__ import annotations

import errno
import io
import os
import signal
import sys
import threading
from collections.abc import Sequence
from importlib import import_module
from typing import Any, NoReturn

import click

import streammesh
from streammesh.cli.exit_codes import EXIT_CODES, Unread, report
from streammesh.cli.option_variables import name_options, name_variables
from streammesh.cli.session import GLOBALS, Session
from streammesh.posix_features import HAS_POSIX

#: Section -> command -> (module, summary). The root help and completion use this table without importing the modules.
SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Tasks and workflows": {
        "enqueue": ("enqueue", "Enqueue a task, or one task per line of input."),
        "call": ("enqueue", "Enqueue a task, wait for it and print its result."),
        "task": ("task", "Inspect, wait for, cancel and retry tasks."),
        "run": ("run_fork_replay", "Start, inspect, signal and cancel workflow runs."),
        "inbox": ("inbox", "List and answer the questions that workflows ask people."),
        "schedule": ("schedules", "Manage cron and interval schedules."),
        "auction": ("auctions", "Open, inspect and cancel task auctions."),
        "vote": ("votes", "Open, inspect and recount votes among agents."),
        "dead": ("dead", "Inspect, replay and remove dead letters."),
        "bulk": ("bulk", "Track and stop bulk operations."),
        "rq": ("rq", "Bridge to RQ, inspect its queues and migrate its jobs."),
    },
    "Monitoring and administration": {
        "info": ("info", "Show the status of the server, agents and queues."),
        "top": ("info", "Show a live view of queues and agents."),
        "web": ("web", "Serve the web console."),
        "metrics": ("metrics", "Print metrics in the Prometheus text format."),
        "alerts": ("alert_rules", "Print Prometheus alerting rules."),
        "trace": ("trace", "Show everything that a task, message or run caused."),
        "events": ("trace", "Print or follow the event log."),
        "keys": ("keys", "List the mesh's Redis keys, with redis-cli commands to read them."),
        "doctor": ("doctor", "Check the server, mesh and client, and suggest fixes."),
        "archive": ("archive", "List archived runs, and manage the archive."),
        "outbox": ("outbox", "Recover the lost rows of SQL outboxes, and retire outboxes."),
        "storage": ("storage", "Set up, copy or adopt the external storage."),
        "packing": ("packing", "Turn the packing of old journals on or off."),
        "prune": ("prune", "Delete finished runs and tasks early, to free memory."),
        "erase": ("erase", "Permanently delete the runs and tasks of a customer."),
        "acl": ("acl", "Print the Redis ACL rule for a role."),
        "migrate": ("migrate", "Convert a mesh from key layout 1 to the current layout."),
    },
    "Agents and development": {
        "agent": ("agent", "Run an agent (worker)."),
        "serve": ("serve", "Serve capabilities and workflows over HTTP, MCP and A2A."),
        "mcp": ("mcp", "Serve MCP tools over standard input and output."),
        "dev": ("dev", "Run a server, agents and the console for development."),
        "agents": ("agents", "List, inspect, drain and evict agents."),
        "caps": ("caps", "List, pause and resume capabilities (task types)."),
        "limits": ("limits", "Inspect and change concurrency and rate limits."),
        "gossip": ("gossip", "Inspect the state that agents share by gossip."),
        "stubs": ("stubs", "Generate typed stubs for callers that do not import an agent's code."),
        "completion": ("completion", "Print a shell completion script."),
    },
}

EPILOG = """\
The server URL is the first of --url, $STREAMMESH_REDIS_URL, the file named by $STREAMMESH_REDIS_URL_FILE, and
$REDIS_URL. Without any, commands join the `streammesh dev` that runs in this directory.
You can set every option as STREAMMESH_<COMMAND>_<OPTION>, and global options as STREAMMESH_<OPTION>."""


class Root(click.Group):
    """The root group, which imports a command's module only when the command is used."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self._table = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
        # Placeholders from which click suggests corrections for typos. `get_command` returns the real commands.
        self.commands = {name: click.Command(name, short_help=entry[1]) for name, entry in self._table.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._table:
            return None
        module = import_module(f"streammesh.cli.commands.{self._table[cmd_name][0]}")
        found: click.Command = getattr(module, f"{cmd_name}_command")
        name_variables(found, f"STREAMMESH_{cmd_name}")
        return found

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            # click would exit with 1, although nothing failed.
            raise Unread from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for section, commands in SECTIONS.items():
            with formatter.section(section):
                formatter.write_dl([(name, about) for name, (_, about) in commands.items()], col_max=14)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), meaning) for code, meaning in EXIT_CODES.items()])
        formatter.write_paragraph()
        formatter.write_text(EPILOG)


@click.pass_context
def _root(ctx: click.Context) -> None:
    """Durable tasks and workflows for Python, on Redis Streams."""
    ctx.ensure_object(Session)


name_options(GLOBALS, "STREAMMESH")
root = Root(
    name="streammesh",
    callback=_root,
    params=[*GLOBALS],
    help=_root.__doc__,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
click.version_option(streammesh.__version__, message="streammesh %(version)s", help="Print the version and exit.")(root)


def run(arguments: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code. Never raises."""
    session = Session()
    try:
        # On Windows, click would expand *, ~ and variables in every argument, including payloads and name patterns.
        code = root.main(
            args=arguments, prog_name="streammesh", standalone_mode=False, obj=session, windows_expand_args=False
        )
        try:
            sys.stdout.flush()
        except BrokenPipeError:
            raise Unread from None
        return code if isinstance(code, int) and not isinstance(code, bool) else 0
    except SystemExit as exit_request:
        return exit_request.code if isinstance(exit_request.code, int) else 1
    except BaseException as error:
        cause = Unread() if _is_closed_windows_pipe(error) else error
        return report(cause, verbose=bool(session.verbose), color=session.colored)


def _is_closed_windows_pipe(error: BaseException) -> bool:
    """Windows raises EINVAL instead of BrokenPipeError. That code has other causes, so write once more."""
    if HAS_POSIX or not isinstance(error, OSError) or error.errno != errno.EINVAL:
        return False
    try:
        click.echo()
    except OSError:
        return True
    return False


def main() -> NoReturn:
    """Run the command line in `sys.argv` and exit the process."""
    if os.getpid() == 1:
        # The kernel discards a signal that a container's first process does not handle.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        # A daemon may be started with closed standard streams.
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115 (open until exit)
    if not HAS_POSIX and not os.environ.get("PYTHONIOENCODING"):
        # Windows would use a legacy code page for pipes and files, which corrupts JSON.
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8")
    for stream in (sys.stdout, sys.stderr):
        # Task data may contain characters that the terminal cannot encode, or lone surrogates.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    code = run()
    if any(not thread.daemon for thread in threading.enumerate() if thread is not threading.current_thread()):
        # Python would wait at exit for threads that the application started on import.
        from streammesh.runtime import forced_exit

        forced_exit.end_with(code, 0.0)
    sys.exit(code)
