"""`rq import-cron` imports the jobs that keep their times, and names the others."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from rq.cron import CronJob

from streammesh.scheduling.recurrence import Recurrence
from tests.cli.conftest import Cli


@pytest.fixture
def host_zone() -> Iterator[Callable[[str], None]]:
    with pytest.MonkeyPatch.context() as patch:

        def move(zone: str) -> None:
            patch.setenv("TZ", zone)
            time.tzset()

        move("UTC")
        yield move
    time.tzset()


@pytest.fixture
def imported(url: str, namespace: str, tmp_path: Path, host_zone: object) -> Callable[..., list[Any]]:
    def run(jobs: list[dict[str, Any]], *options: str) -> list[Any]:
        lines = [f"cron.register(build, 'q', args=('a',), **{job!r})" for job in jobs]
        file = tmp_path / "beat.py"
        file.write_text("\n".join(["from rq import cron", "from tests.rq.reports import build", *lines]))
        cli = Cli(url, namespace)
        done = cli("rq", "import-cron", str(file), "--json", *options)
        assert (done.code, len(done.objects)) == (any(row["problem"] for row in done.objects), len(jobs))
        stored = {row["name"] for row in cli.ok("schedule", "ls", "--json").objects}
        assert stored == {row["schedule"] for row in done.objects if row["written"]}
        return done.objects

    return run


def test_jobs_that_would_change_are_named_and_the_others_are_imported(imported):
    reasons = [
        ({"cron": "0 9 */2 * mon"}, "only RQ would fire at"),
        # The first thousands of occurrences are the same on most days.
        ({"cron": "* * */2 * mon-sat"}, "only RQ would fire at"),
        ({"cron": "0 9 * * sat-sun"}, "is invalid"),
        ({"cron": "0 9 * * * 0 *"}, "is invalid"),
        ({"cron": "at nine"}, "RQ does not run it either"),
        ({}, "RQ does not run it either"),
        ({"interval": 1.5}, "whole number of seconds"),
    ]
    jobs = [*(job for job, _ in reasons), {"cron": "0 9 * * * 30"}]
    for options in ([], ["--write"]):
        *left_out, last = imported(jobs, *options)
        for row, (_, reason) in zip(left_out, reasons, strict=True):
            assert reason in row["problem"]
        assert (last["cron"], last["problem"], last["written"]) == ("30 0 9 * * *", None, bool(options))


@pytest.mark.parametrize("zone", ["EST5EDT,M3.2.0,M11.1.0", "GMT0BST,M3.5.0/1,M10.5.0"])
def test_jobs_in_local_time_need_a_zone(imported, host_zone, zone):
    host_zone(zone)
    job = CronJob("q", func_name="a.b", cron="0 9 1 7 *")
    rq_uses_local_time = job.next_enqueue_time.astimezone(UTC).hour != 9
    jobs = [{"cron": "0 9 * * mon"}, {"cron": "*/5 * * * *"}, {"interval": 60}]
    assert ["--tz" in (row["problem"] or "") for row in imported(jobs)] == [rq_uses_local_time, False, False]
    assert imported(jobs[:1], "--write", "--tz", "Europe/London")[0]["written"]


def test_generated_expressions_keep_their_times_or_are_left_out(imported):
    chance = random.Random(1)

    def field(low: int, high: int) -> str:
        a, b = sorted(chance.sample(range(low, high + 1), 2))
        return chance.choice(["*", f"{a}", f"{a},{b}", f"{a}-{b}", f"*/{b}", f"{a}/2", f"{a}-{b}/2"])

    ranges = [(0, 59), (0, 23), (1, 28), (1, 12), (0, 6), (0, 59)]
    jobs = [{"cron": " ".join(field(*span) for span in ranges[: 5 + number % 2])} for number in range(16)]
    kept = [(job["cron"], row["cron"]) for job, row in zip(jobs, imported(jobs), strict=True) if not row["problem"]]
    assert 0 < len(kept) < len(jobs)
    for theirs, ours in kept:
        job, moment = CronJob("q", func_name="a.b", cron=theirs), int(time.time()) + chance.randrange(10**8)
        for at in islice(Recurrence(ours).after(moment * 1000), 30):
            job.set_enqueue_time(datetime.fromtimestamp(moment, UTC))
            moment = at // 1000
            assert job.next_enqueue_time.timestamp() == moment, theirs


@pytest.mark.parametrize(("folder", "source"), [("cron_shop", "."), ("deploy.d", "cron_shop")])
def test_file_in_a_package_or_in_any_other_folder_is_read(url, namespace, tmp_path, monkeypatch, folder, source):
    for name in {"cron_shop", folder}:
        (tmp_path / name).mkdir()
    (tmp_path / "cron_shop/__init__.py").write_text("def report(): ...")
    (tmp_path / folder / "beat.py").write_text(
        f"from {source} import report\nimport rq.cron\nrq.cron.register(report, 'q', interval=60)"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        assert Cli(url, namespace).ok("rq", "import-cron", f"{folder}/beat.py", "--json").json["every"] == 60
    finally:
        for name in ("cron_shop", "cron_shop.beat"):
            sys.modules.pop(name, None)
