"""The table of read costs covers every list, and marks the right rows. test_bench.py runs it at tiny sizes."""

from __future__ import annotations

import re
from collections.abc import Iterator

import click
import pytest

from ops.bench.process import Server
from ops.bench.read_costs import reads
from ops.bench.read_costs.meter import Cost, Meter
from ops.bench.read_costs.report import TABLE, grows
from streammesh.cli.main import root
from streammesh.web.application import PAGES

#: These previews read one run, an SQL table, RQ's queues or the keys of an earlier layout.
NOT_LISTS = {"run fork", "outbox recover", "rq drain", "migrate"}


def lists_of(group: click.Group, words: str) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from lists_of(command, f"{words}{name} ")
        elif name == "ls" or any("--dry-run" in option.opts for option in command.params):
            yield words + name


def test_every_list_command_and_dry_run_is_measured() -> None:
    unmeasured = {name for name in lists_of(root, "") if not any(line.startswith(name) for line in reads.CLI)}
    assert unmeasured == NOT_LISTS


def test_every_console_page_is_measured() -> None:
    ends = [route.rpartition(" > ")[2].partition(" : ")[0].partition("?")[0] for route in reads.CONSOLE]
    for path, _, _ in PAGES:
        assert any(re.fullmatch(re.sub(r"\{.*?\}", ".*", path), end) for end in ends), path


def test_table_has_a_result_for_every_read() -> None:
    rows = re.findall(r"^\| `(.*)` \| \d", TABLE.read_text(encoding="utf-8"), re.MULTILINE)
    assert {name for _, name, _ in Meter(None).rows()} <= set(rows)


def test_meter_counts_commands_inside_scripts_but_not_its_own() -> None:
    with Server() as server:
        meter = Meter(server.client)
        meter._start()
        server.client.eval("redis.call('GET', 'a') return redis.call('ECHO', 'hello')", 0)
        assert meter._cost("é") == Cost(commands=3, sent=len("$5\r\nhello\r\n"), answer=2)


@pytest.mark.parametrize(
    ("large", "marked"),
    [
        (Cost(1000, 100_000, 500), True),
        (Cost(100, 1_000_000, 500), True),
        (Cost(1000, 1_000_000, 5000), False),
        (Cost(10_000, 1_000_000, 5000), True),
        (Cost(150, 150_000, 100), False),
    ],
)
def test_read_is_marked_if_it_grows_faster_than_its_answer(large: Cost, marked: bool) -> None:
    assert grows(Cost(100, 100_000, 500), large) == marked
