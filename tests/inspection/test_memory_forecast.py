"""`doctor` turns rates, sizes and retentions into a need, and into a change that fits."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from streammesh.inspection.doctor.memory_check import check_server
from streammesh.inspection.doctor.server_checks import Finding
from streammesh.inspection.memory_forecast import Forecast
from streammesh.inspection.memory_usage import Kind, Rate, Usage
from streammesh.inspection.server_memory import ServerMemory

MIB, GIB, HOUR, WEEK = 2**20, 2**30, 3600, 604800


def usage(kind: Kind, name: str, per_second: float | None, retention: float, **more: Any) -> Usage:
    """An hour of records of 4 KiB."""
    rate = Rate(per_second, HOUR)
    return replace(Usage(kind, name, 0, (per_second or 0) * HOUR, 4096, retention, rate, rate, set_by="code"), **more)


def need(*usages: Usage, limit: int | None = GIB, config: bool = True) -> Finding:
    used = int(sum(one.count * one.size for one in usages)) + 10 * MIB
    return check_server(ServerMemory("a:1", used, limit), usages, {"maxmemory": "1"} if config else {})[0]


ORDERS = usage("runs", "order", 10, WEEK)


def test_a_need_above_the_limit_is_a_warning_with_the_time_that_is_left() -> None:
    found = need(ORDERS)
    assert found.verdict == "note"
    assert found.text == "about 23 GiB at the rates of the last 1h; the limit is 1 GiB, so Redis is full in about 6h12m"
    assert found.cure.startswith(
        "set retention=10800 on the workflow order, then run streammesh prune --older-than 3h -w order;"
    )
    assert "CONFIG SET maxmemory 29gb" in found.cure
    assert "CONFIG" not in need(ORDERS, config=False).cure


@pytest.mark.parametrize("count", [1, 3, 300])
def test_each_printed_change_is_enough(count: int) -> None:
    usages = [usage("tasks", f"type{n}", 20 / count, 86400) for n in range(count)]
    usages += [usage("runs", "rare", 0.001, WEEK), usage("chunks", "type0", 5, HOUR, set_by="")]
    cure = need(*usages).cure
    retention, names = int(re.findall(r"retention=(\d+)", cure)[0]), re.findall(r" -[wc] (\w+)", cure)
    assert "rare" not in names
    shortened = [
        replace(one, retention=min(one.retention, retention)) if one.set_by and one.name in (names or one.name) else one
        for one in usages
    ]
    assert need(*shortened).verdict == "ok"
    assert need(*usages, limit=int(re.findall(r"maxmemory (\d+)gb", cure)[0]) * GIB).verdict == "ok"


@pytest.mark.parametrize(
    ("largest", "words"),
    [
        (replace(ORDERS, set_by="start"), "pass retention=10800 when you start order"),
        (replace(ORDERS, set_by="gateway"), "pass --retention 3h to streammesh serve"),
        (usage("dead", "send", 1, WEEK, set_by=""), "streammesh dead rm -c send --all"),
        (Usage("waiting", "send", 0, 250_000, 4096), "start more agents with send"),
    ],
)
def test_the_change_names_the_setting_that_applies(largest: Usage, words: str) -> None:
    assert words in need(largest, usage("tasks", "small", 0.01, HOUR)).cure


def test_a_daily_peak_is_no_warning_but_a_surge_that_fills_the_server_is() -> None:
    steady = usage("runs", "order", 0.2, WEEK, count=0.2 * WEEK, expiring=True)
    assert need(replace(steady, recent=Rate(0.6, 600))).verdict == "ok"
    assert "of the last 10m; the limit is 1 GiB, so Redis is full in about 3h" in (
        need(replace(steady, recent=Rate(10, 600))).text
    )


def test_what_is_not_known_is_called_unknown() -> None:
    begun = usage("runs", "order", None, WEEK, count=1000)
    assert need(begun).text.startswith("unknown: the finished runs of order began too recently")
    assert "plus an unknown amount" in need(begun, usage("tasks", "send", 10, HOUR)).text
    assert need(ORDERS, limit=None).text.endswith("; the server hides its limit")
    assert check_server(ServerMemory("a:1", None, None), [ORDERS], {})[0].text.startswith("unknown")


def test_shards_add_up_and_unexplained_memory_stays() -> None:
    forecast = Forecast.of(GIB, [ORDERS, replace(ORDERS, shard=1)])
    assert forecast.need == pytest.approx(GIB + 20 * 4096 * (WEEK - HOUR))


def test_packed_runs_count_in_full_for_their_first_hour_only() -> None:
    (share,) = Forecast.of(GIB, [replace(ORDERS, saving=3072)]).shares
    assert share.need == 10 * (HOUR * 4096 + (WEEK - HOUR) * 1024)
    assert share.after(HOUR) - share.held == 10 * HOUR * 1024
    assert share.need - share.saving(600) == 10 * 600 * 4096
