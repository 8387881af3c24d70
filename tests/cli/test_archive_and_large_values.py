"""The CLI shows large values by size, opens archived runs and exports runs."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh import Mesh
from tests.cli.conftest import Cli, _served
from tests.support.archived_runs import LARGE, move_to_archive
from tests.support.run_lines import parse_runs
from tests.support.servers import Server

APP = "tests.support.archived_runs:agent"
TEXT = "x" * LARGE
SIZE = "large value, 1.4 MiB"


@pytest.fixture(scope="module")
def reports(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    yield from _served(APP, server, tmp_path_factory.mktemp("reports"))


def test_show_prints_only_the_size_of_large_values_unless_the_full_option_is_given(reports: Cli) -> None:
    reports.ok("call", "echo", "--id", "t-1", "-p", "-", stdin=json.dumps({"text": TEXT}))
    assert reports.ok("task", "show", "t-1").out.count(SIZE) == 2
    assert reports.ok("task", "show", "t-1", "--json").json["result"]["bytes"] == LARGE + 2
    assert reports.ok("task", "show", "t-1", "--json", "--full").json["result"] == TEXT
    assert len(reports.ok("task", "ls", "--json").out) < 10_000

    payload = {"text": TEXT, "fail": True}
    assert reports("call", "echo", "--id", "t-2", "-p", "-", stdin=json.dumps(payload)).code == 1
    assert SIZE in reports.ok("dead", "show", "t-2").out
    assert reports.ok("dead", "ls", "--json").json["payload"]["bytes"] > LARGE
    assert reports.ok("dead", "show", "t-2", "--json", "--full").json["payload"] == payload


@pytest.mark.costly
def test_a_run_looks_the_same_in_redis_and_in_the_archive(
    reports: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "text").write_text(json.dumps(TEXT))
    given = (f"text:=@{tmp_path}/text", "signal:=true", "--signal", f"more=@{tmp_path}/text")
    reports.ok("run", "start", "report", "--id", "big", *given, "--wait")
    result = f"{TEXT}{TEXT}!"

    def check() -> None:
        for view in (("show",), ("show", "--json"), ("history",), ("graph", "--json"), ("explain",)):
            assert len(reports.ok("run", view[0], "big", *view[1:]).out) < 10_000, view
        assert reports.ok("run", "show", "big").out.count(SIZE) == 2
        assert reports.ok("run", "show", "big", "--json").json["result"]["bytes"] == len(result) + 2
        full = reports.ok("run", "show", "big", "--json", "--full").json
        assert (full["input"]["text"], full["steps"][-1]["value"], full["result"]) == (TEXT, result, result)
        assert reports.ok("run", "history", "big", "--json").objects[0]["input"]["text"] == TEXT
        assert "matches" in reports.ok("run", "replay", "big", "--app", APP).out
        (exported,) = parse_runs(reports.ok("run", "export", "big").out.encode().splitlines(), "the export")
        assert json.loads(exported.head.fields["result"]) == result
        assert "from_archive" not in exported.head.fields

    async def archive() -> None:
        async with Mesh.connect(reports.url, namespace=reports.namespace) as mesh:
            await move_to_archive(mesh, "big")

    check()
    (tmp_path / "storage").mkdir()
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", (tmp_path / "storage").as_uri())
    asyncio.run(archive())
    check()
    assert "from_archive" in reports.ok("run", "show", "big").out

    (tmp_path / "storage").rename(tmp_path / "unmounted")
    outage = reports("run", "show", "big")
    assert (outage.code, "there is no run" in outage.err) == (3, False)
    monkeypatch.delenv("STREAMMESH_STORAGE_URL")
    missing = reports("run", "show", "big")
    assert (missing.code, "STREAMMESH_STORAGE_URL" in missing.err) == (4, True)


def test_export_filters_runs_and_exits_1_if_a_large_value_is_missing(cli: Cli) -> None:
    cli.ok("run", "start", "report", "text=é\u202e😀", "--id", "a-1", "--header", "tenant=acme")
    cli.ok("run", "start", "other", "--id", "a-2")
    cli.ok("run", "terminate", "a-2")

    def ids(*filters: str) -> list[str]:
        return sorted(line["run"] for line in cli.ok("run", "export", *filters).objects if "head" in line)

    assert ids() == ["a-1", "a-2"]
    assert ids("--header", "tenant=acme") == ids("-w", "report") == ids("--state", "open") == ["a-1"]
    assert ids("--prefix", "b") == []
    exported = cli.ok("run", "export", "a-1")
    assert (exported.out.isascii(), exported.objects[1]["record"]["input"]) == (True, {"text": "é\u202e😀"})
    assert (cli("run", "export", "a-1", "-w", "report").code, cli("run", "export", "a-3").code) == (2, 4)

    cli.ok("run", "start", "report", "--id", "big", "-p", "-", stdin=json.dumps({"text": TEXT}))
    cli.redis("DEL", *cli.redis("KEYS", f"*{cli.namespace}*:large:~?*"))
    incomplete = cli("run", "export")
    assert (incomplete.code, "is missing" in incomplete.err, incomplete.out.count('"head"')) == (1, True, 3)


def archive_runs(cli: Cli, *ids: str) -> None:
    async def archive() -> None:
        async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
            for id in ids:
                await move_to_archive(mesh, id)

    asyncio.run(archive())


def test_the_archive_is_listed_and_exported_with_filters(
    cli: Cli, directory_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "STREAMMESH_STORAGE_URL" in cli("archive", "ls").err
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    assert "the archive has no finished runs" in cli.ok("archive", "ls").err
    for id, workflow in (("Order:1", "report"), ("order-2", "report@2"), ("order-2", "other"), ("other", "other")):
        cli.ok("run", "start", workflow, "--id", id, "--header", f"workflow={workflow}")
        cli.ok("run", "terminate", id)
        archive_runs(cli, id)
    cli.ok("run", "start", "report", "--id", "open")

    def listed(*filters: str) -> list[str]:
        return cli.ok("-q", "archive", "ls", *filters).lines

    assert listed() == listed("--since", "1h", "-s", "cancelled") == ["other", "order-2", "order-2", "Order:1"]
    assert listed("-n", "1") == listed("--prefix", "ot") == ["other"]
    assert (
        listed("--prefix", "Order:") == listed("-w", "report@1") == listed("--header", "workflow=report") == ["Order:1"]
    )
    assert listed("--until", "1h") == listed("-s", "failed") == listed("--ended-until", "1h") == []
    assert [run["version"] for run in cli.ok("archive", "ls", "-w", "report", "--json").objects] == [2, 1]
    assert cli.ok("archive", "ls", "-w", "report@2").lines[1].split()[:3] == ["order-2", "cancelled", "report@2"]
    assert "--include-archive" in cli.ok("run", "export").err
    assert cli.ok("archive", "retry", "--json").json == {"retried": []}

    (file,) = tmp_path.glob("storage/*/runs/other/*.jsonl")
    file.write_bytes(file.read_bytes()[:-20])
    export = cli("run", "export", "--include-archive")
    assert (export.code, "run other was not exported" in export.err) == (1, True)
    runs = parse_runs(export.out.encode().splitlines(), "the export")
    assert [run.head.id for run in runs] == ["open", "order-2", "order-2", "Order:1"]
    named = cli("run", "export", "unknown", "open")
    assert (named.code, named.objects[0]["run"]) == (4, "open")
    file.write_bytes(b"damaged")
    partial = cli("-q", "archive", "ls")
    assert (partial.code, len(partial.lines), "is damaged" in partial.err) == (1, 3, True)


def test_run_replay_checks_exported_journals_read_from_stdin(reports: Cli) -> None:
    for id in ("e-1", "e-2"):
        reports.ok("run", "start", "report", "text=é\u2028", "--id", id, "--wait")
    export = reports.ok("run", "export", "--prefix", "e-").out
    replay = ("run", "replay", "--app", APP, "--journal", "-")
    assert "2 of 2 runs match" in reports.ok(*replay, stdin=export).out
    reformatted = "\r\n".join(json.dumps(json.loads(line), ensure_ascii=False) for line in export.splitlines())
    assert "e-2 matches" in reports.ok(*replay, "e-2", stdin=reformatted).out
    assert reports(*replay, "e-3", stdin=export).code == 4
    assert reports(*replay, stdin=export.replace('"name":"echo"', '"name":"other"')).code == 1
    cut = reports(*replay, stdin="".join(export.splitlines(keepends=True)[:-1]))
    assert (cut.code, "of run e-1 is missing" in cut.err) == (2, True)


def test_a_replay_of_many_runs_reports_an_unreadable_run_and_continues(cli: Cli) -> None:
    cli.ok("run", "start", "report", "text=x", "--id", "small")
    cli.ok("run", "start", "report", "--id", "big", "-p", "-", stdin=json.dumps({"text": TEXT}))
    cli.redis("DEL", *cli.redis("KEYS", f"*{cli.namespace}*:large:~?*"))
    replayed = cli("run", "replay", "--app", APP, "--state", "open", "--json")
    assert (replayed.code, replayed.json["checked"], [*replayed.json["unreadable"]]) == (1, 1, ["big"])
