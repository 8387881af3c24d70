"""Options of commands that enqueue tasks: whose they are, and that there is one for many calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from streammesh.cli.param_types import DURATION


def task_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """--key, --cost, --unique and --debounce, with what belongs to them."""
    for option in reversed(
        [
            click.option("--key", metavar="KEY", help="For whom or what it is: limits and --debounce go by it."),
            click.option("--cost", type=float, metavar="N", help="How many tokens of a rate it takes (default 1)."),
            click.option(
                "--unique", metavar="KEY", help="One task with this key at a time: else the one that is there."
            ),
            click.option(
                "--until",
                type=click.Choice(["finished", "started"]),
                help="With --unique: until that one has finished (the default), or has started.",
            ),
            click.option(
                "--within", type=DURATION, metavar="DURATION", help="With --unique: so long, also after it succeeded."
            ),
            click.option("--replace", is_flag=True, help="With --unique: cancel the one that is there."),
            click.option(
                "--debounce", type=DURATION, metavar="DURATION", help="One task for many calls, so long after the last."
            ),
            click.option(
                "--longest", type=DURATION, metavar="DURATION", help="With --debounce: but so long after the first."
            ),
            click.option("--collect", is_flag=True, help="With --debounce: it gets the lists of all calls as one."),
        ]
    ):
        function = option(function)
    return function


def deduplicated(given: dict[str, Any]) -> None:
    """Make `Unique` and `Debounce` of these options, in place. Raises UsageError for one that lacks its own."""
    from streammesh.wire.deduplication import Debounce, Unique

    until, within, replace = (given.pop(name) for name in ("until", "within", "replace"))
    longest, collect = given.pop("longest"), given.pop("collect")
    if given["unique"] is not None:
        given["unique"] = Unique(given["unique"], until or "finished", within or 0.0, "replace" if replace else "keep")
    elif until or within or replace:
        raise click.UsageError("--until, --within and --replace belong to --unique KEY")
    if given["debounce"] is not None:
        given["debounce"] = Debounce(given["debounce"], longest, collect=collect)
    elif longest or collect:
        raise click.UsageError("--longest and --collect belong to --debounce DURATION")
