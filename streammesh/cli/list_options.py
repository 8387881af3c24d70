"""The options that lists share: --state, --since and --limit mean the same everywhere."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import click

from streammesh.cli.param_types import UNTIL

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


F = TypeVar("F", bound=Callable[..., Any])


def state_option(states: Sequence[str]) -> Callable[[F], F]:
    """``--state``, which may be repeated; ``open`` is every state that is not final."""
    return click.option(
        "--state",
        "-s",
        "states",
        multiple=True,
        type=click.Choice([*states, "open"]),
        help="Only in this state (open: not ended); may be repeated.",
    )


def since_option(help: str = "Only from the last so long, or from then on.") -> Callable[[F], F]:
    """``--since``: 5m, 2h, 3d, or a point in time."""
    return click.option("--since", type=UNTIL, metavar="DURATION|TIME", help=help)


def limit_option(
    default: int = 50, most: int = 10_000, help: str = "At most so many, the newest.", envvar: str | None = None
) -> Callable[[F], F]:
    """``--limit``, or ``-n``."""
    return click.option(
        "--limit", "-n", type=click.IntRange(1, most), default=default, show_default=True, help=help, envvar=envvar
    )


async def start_of(mesh: Mesh, since: float | datetime | None) -> datetime | None:
    """The point in time that ``--since`` means; a duration is counted by the clock of the server."""
    if since is None or isinstance(since, datetime):
        return since
    return datetime.fromtimestamp(await mesh.status.now_ms() / 1000, UTC) - timedelta(seconds=since)
