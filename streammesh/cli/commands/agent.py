"""`agent`: serve the agent of an app in this process, or in several supervised ones."""

from __future__ import annotations

import os
import signal
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import IN_ORDER, RECYCLED
from streammesh.cli.param_types import DURATION, SIZE
from streammesh.cli.session import Session, command
from streammesh.wire.printable import LINE

if TYPE_CHECKING:
    from streammesh.agent.agent import Agent

__all__ = [
    "agent_command",
    "agent_options",
    "checked",
]


def agent_options(function: Any) -> Any:
    """The options that `agent` and `dev` have in common."""
    for option in reversed(
        [
            click.option(
                "-a",
                "--app",
                "apps",
                envvar="STREAMMESH_APP",
                multiple=True,
                required=True,
                metavar="MODULE[:AGENT]",
                help="The Agent to serve, from the current directory or the path; may be repeated, then each has "
                "processes of its own.",
            ),
            click.option(
                "--slots", type=click.IntRange(1), metavar="N", help="Tasks at once (default: the agent's own)."
            ),
            click.option(
                "--lease",
                type=DURATION,
                metavar="DURATION",
                help="Silence after which it counts as dead (default: its own).",
            ),
            click.option(
                "--grace",
                type=DURATION,
                metavar="DURATION",
                help="What running tasks get when it stops (default: its own).",
            ),
            click.option("--reload", is_flag=True, help="Drain and start anew when Python files here change."),
        ]
    ):
        function = option(function)
    return function


@command(
    epilog="SIGTERM or Ctrl-C drains: nothing new is taken, unstarted work is handed back; a second one stops at once."
)
@agent_options
@click.option("--name", metavar="NAME", help="Another name for the agent.")
@click.option(
    "--processes",
    type=click.IntRange(1, 256),
    default=1,
    metavar="N",
    help="So many processes; a crashed one is restarted.",
)
@click.option(
    "--max-tasks",
    type=click.IntRange(1),
    metavar="N",
    help="Drain and replace an agent or worker process after it has run N tasks.",
)
@click.option(
    "--max-memory",
    type=SIZE,
    metavar="SIZE",
    help="Drain and replace an agent or worker process that holds more memory after a task: 500MB, 2GiB.",
)
@click.option("--burst", is_flag=True, help="End when nothing waits.")
@click.option(
    "--ready-file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Kept fresh while the agent is ready, for health checks.",
)
@click.option("--unsafe", is_flag=True, help="Accept a server that may evict keys, and so lose work.")
@click.option("--supervised", is_flag=True, hidden=True)
def agent(
    session: Session, apps: tuple[str, ...], processes: int, reload: bool, supervised: bool, **options: Any
) -> int:
    """Serve an agent until it is stopped."""
    if supervised:
        _end_with_parent()
    needs_restarts = reload or options["max_tasks"] or options["max_memory"]
    if supervised or (processes == 1 and len(apps) == 1 and not needs_restarts):
        return _serve(session, apps[0], in_order=IN_ORDER if supervised else 0, **options)
    from streammesh.cli.supervisor import Supervisor, child_of

    session.log("WARNING" if session.quiet else "INFO", LINE)
    for app in apps:
        checked(session, app, **options)
    url, namespace = session.settings()
    ready = options.pop("ready_file")
    supervisor = Supervisor(
        [child_of(session, app, url, namespace, options) for app in apps for _ in range(processes)],
        grace=options["grace"] or 30.0,
        ready_file=ready,
        reload=reload,
    )
    return supervisor.run()


def checked(
    session: Session,
    app: str,
    *,
    name: str | None,
    slots: int | None,
    lease: float | None,
    grace: float | None,
    **_: Any,
) -> Agent:
    """The agent of the app, with the options of the command line in place of its own. Raises Ended, ConfigError."""
    from streammesh.agent.agent import Agent
    from streammesh.cli.app_loader import find_agent

    found = find_agent(app, verbose=bool(session.verbose))
    # A temporary agent checks the values by the same rules, with the same messages.
    fresh = Agent(
        name or found.name,
        slots=slots or found.slots,
        lease=found.lease if lease is None else lease,
        grace=found.grace if grace is None else grace,
    )
    found.name, found.slots, found.lease, found.grace = fresh.name, fresh.slots, fresh.lease, fresh.grace
    return found


def _serve(
    session: Session, app: str, *, in_order: int, burst: bool, ready_file: Path | None, unsafe: bool, **options: Any
) -> int:
    import logging

    from streammesh.runtime import forced_exit
    from streammesh.runtime.recycling import Recycling

    found = checked(session, app, **options)
    found.recycling = Recycling(options["max_tasks"], options["max_memory"])
    # Only now: the app may set up the log itself, and `logging.basicConfig` does nothing the second time.
    session.log("WARNING" if session.quiet else "INFO", LINE)
    own = logging.getLogger("streammesh")
    if own.level == logging.NOTSET and logging.getLogger().level == logging.WARNING and not session.quiet:
        # Python's own level, which one `logging.info(…)` of the app is enough to set up.
        own.setLevel(logging.DEBUG if session.verbose > 1 else logging.INFO)
    if session.verbose < 2:
        logging.getLogger("asyncio").setLevel(logging.WARNING)
    url, namespace = session.settings()
    code = found.run(url, namespace=namespace, burst=burst, ready_file=ready_file, unsafe=unsafe)
    code = code or (RECYCLED if found.recycling.reason else in_order)
    # Threads and tasks of the app's own modules do not keep the process alive either.
    forced_exit.end_with(code, found.grace)
    return code


def _end_with_parent() -> None:
    """Drain when the supervisor is gone, for whatever reason: stdin is its pipe, and that ends with it."""

    def watch() -> None:
        while os.read(sys.stdin.fileno(), 1):
            pass
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=watch, name="parent", daemon=True).start()


agent_command = agent
