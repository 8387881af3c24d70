"""The limit and deduplication options of the commands that enqueue tasks."""

from __future__ import annotations

from typing import Any

import click

from streammesh.cli.param_types import DURATION, stacked

#: --key, --cost, --unique, --debounce and their related options.
task_options = stacked(
    click.option("--key", metavar="KEY", help="Key for per-key limits and --debounce, such as a tenant ID."),
    click.option("--cost", type=float, metavar="N", help="Rate limit tokens that the task uses (default: 1)."),
    click.option("--unique", metavar="KEY", help="If a task with this key exists, use it instead."),
    click.option(
        "--until",
        type=click.Choice(["finished", "started"]),
        help="With --unique: when the task releases the key (default: finished).",
    ),
    click.option(
        "--within",
        type=DURATION,
        metavar="DURATION",
        help="With --unique: hold the key for this long, even after the task succeeds.",
    ),
    click.option("--replace", is_flag=True, help="With --unique: cancel and replace the existing task."),
    click.option(
        "--debounce",
        type=DURATION,
        metavar="DURATION",
        help="Merge repeated calls into one task that starts this long after the last call.",
    ),
    click.option(
        "--longest",
        type=DURATION,
        metavar="DURATION",
        help="With --debounce: maximum delay after the first call.",
    ),
    click.option("--collect", is_flag=True, help="With --debounce: concatenate the list fields of all calls."),
)


def deduplicated(given: dict[str, Any]) -> None:
    """Replace these options in ``given`` with `Unique` and `Debounce` objects. Raises UsageError."""
    from streammesh.wire.deduplication import Debounce, Unique

    until, within, replace = (given.pop(name) for name in ("until", "within", "replace"))
    longest, collect = given.pop("longest"), given.pop("collect")
    if given["unique"] is not None:
        given["unique"] = Unique(given["unique"], until or "finished", within or 0.0, "replace" if replace else "keep")
    elif until or within or replace:
        raise click.UsageError("--until, --within and --replace require --unique KEY")
    if given["debounce"] is not None:
        given["debounce"] = Debounce(given["debounce"], longest, collect=collect)
    elif longest or collect:
        raise click.UsageError("--longest and --collect require --debounce DURATION")
