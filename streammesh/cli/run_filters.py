"""The options that select runs, which `run ls`, `run retry` and the other `run` commands share."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.list_options import F, start_of, state_option, time_option
from streammesh.cli.param_types import header_pairs, stacked

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


def run_filters(states: Sequence[str]) -> Callable[[F], F]:
    """Declare the filters for a command that takes runs in ``states``."""
    options: list[Callable[[F], F]] = [
        state_option(states),
        click.option("--workflow", "-w", metavar="NAME", help="Filter by workflow. Use NAME@2 for one version."),
        click.option("--header", "headers", multiple=True, metavar="NAME=VALUE", help="Filter by header. Repeatable."),
        time_option("--since", "Only runs started within this duration or since this time."),
        time_option("--until", "Only runs started longer ago than this, or before this time."),
        click.option("--prefix", metavar="TEXT", help="Filter by the start of the ID."),
        click.option("--top-level", is_flag=True, help="Omit child runs."),
    ]
    if "failed" in states:
        options += [
            time_option("--ended-since", "Only runs that ended within this duration or since this time."),
            time_option("--ended-until", "Only runs that ended longer ago than this, or before this time."),
            click.option("--error-type", metavar="CLASS", help="Only runs that failed with this exception class."),
        ]
    return stacked(*options)


async def search_of(mesh: Mesh, filters: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the options, except ``--state``, to the keyword arguments of `RunListing.runs` and `RunListing.every`."""
    from streammesh.inspection.runs.run_conditions import RunConditions

    since, until, ended_since, ended_until = [
        await start_of(mesh, filters.get(name)) for name in ("since", "until", "ended_since", "ended_until")
    ]
    return {
        "workflow": filters["workflow"],
        "headers": header_pairs(filters["headers"]),
        "since": since,
        "until": until,
        "prefix": filters["prefix"],
        "conditions": RunConditions.of(ended_since, ended_until, filters.get("error_type"), filters["top_level"]),
    }
