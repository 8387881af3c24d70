"""The filter and paging options that the list commands share."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import click

from streammesh.cli.param_types import UNTIL

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


F = TypeVar("F", bound=Callable[..., Any])


full_option = click.option("--full", is_flag=True, help="Fetch values over 1 MiB instead of showing their size.")
generation_option = click.option(
    "--generation",
    type=click.IntRange(0),
    metavar="N",
    help="Read an earlier generation of a run that has continued as new, from the archive. The first is 0.",
)
cursor_option = click.option("--cursor", metavar="CURSOR", help="Continue after the page that printed this cursor.")


def _whole_cause(context: click.Context, option: click.Parameter, id: str | None) -> str | None:
    if id and not re.fullmatch("[0-9a-f]{12}", id):
        raise click.BadParameter("a cause ID has 12 hexadecimal digits; to match text, use --error")
    return id


cause_option = click.option(
    "--cause", metavar="ID", callback=_whole_cause, help="Filter by a cause ID, as `ls` and the console show it."
)


def state_option(states: Sequence[str]) -> Callable[[F], F]:
    """Declare the repeatable ``--state`` option. ``open`` stands for every state that is not final."""
    return click.option(
        "--state",
        "-s",
        "states",
        multiple=True,
        type=click.Choice([*states, "open"]),
        help="Filter by state (open: not finished). Repeatable.",
    )


def time_option(name: str, help: str) -> Callable[[F], F]:
    """Declare an option that takes a duration or a timestamp."""
    return click.option(name, type=UNTIL, metavar="DURATION|TIME", help=help)


def limit_option(
    default: int = 50, most: int = 10_000, help: str = "Show only the newest N entries."
) -> Callable[[F], F]:
    """Declare ``--limit`` (``-n``), which accepts values from 1 to ``most``."""
    return click.option(
        "--limit", "-n", type=click.IntRange(1, most), metavar="N", default=default, show_default=True, help=help
    )


async def start_of(mesh: Mesh, since: float | datetime | None) -> datetime | None:
    """Convert ``--since`` or ``--until`` to a timestamp. A duration is subtracted from the Redis server's clock."""
    if since is None or isinstance(since, datetime):
        return since
    now = await mesh.status.now_ms() / 1000
    return datetime.fromtimestamp(now, UTC) - timedelta(seconds=min(since, now))
