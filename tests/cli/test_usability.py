"""Usability: consistent options, shell completion of names, and narrow terminals."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator

import click
import pytest
from click.shell_completion import ShellComplete

from streammesh import Agent, Mesh, Message, Run
from streammesh.cli.main import root
from streammesh.cli.output import Output, cells
from streammesh.cli.session import Session
from streammesh.testing import working
from tests.cli.conftest import Cli
from tests.support.closed_port import CLOSED


def _commands(group: click.Group, context: click.Context) -> Iterator[click.Command]:
    for name in group.list_commands(context):
        item = group.get_command(context, name)
        assert item is not None
        yield from _commands(item, context) if isinstance(item, click.Group) else [item]


def test_list_commands_share_the_same_options() -> None:
    seen: dict[str, set[str]] = {}
    for item in _commands(root, click.Context(root)):
        for option in item.params:
            if getattr(option, "hidden", False):
                continue
            for name in {"--state", "--status", "--since", "--limit", "-n"}.intersection(option.opts):
                seen.setdefault(name, set()).add(" ".join([*option.opts, option.metavar or "", str(option.multiple)]))
    assert seen == {
        "--state": {"--state -s  True"},
        "--since": {"--since DURATION|TIME False"},
        "--limit": {"--limit -n N False"},
        "-n": {"--limit -n N False"},
    }


async def test_tasks_are_listed_by_header_and_time(cli: Cli) -> None:
    for user in ("ada", "bob"):
        await asyncio.to_thread(cli.ok, "enqueue", "print", "--id", user, "--header", f"user={user}")
    assert (await asyncio.to_thread(cli.ok, "task", "ls", "-q", "--header", "user=ada", "--since", "1h")).lines == [
        "ada"
    ]
    assert (await asyncio.to_thread(cli.ok, "task", "ls", "-q", "--since", "2100-01-01T00:00Z")).lines == []


def _critic() -> Agent:
    agent = Agent("critic")

    @agent.capability("review")
    async def review(ctx_pages: int = 0) -> int:
        return ctx_pages

    @agent.workflow("judge")
    async def judge(run: Run, texts: int) -> None:
        for _ in range(texts):
            await run.call("review")
        await run.sleep(0.01)

    @agent.votes("taste")
    async def taste(_: object) -> str | None:
        return None

    @agent.on("ask")
    async def ask(_: Message) -> None: ...

    return agent


def _completed(cli: Cli, *words: str) -> list[str]:
    session = Session()
    session.url, session.namespace = cli.url, cli.namespace
    *before, begun = words
    completion = ShellComplete(root, {"obj": session}, "streammesh", "_STREAMMESH_COMPLETE")
    return [item.value for item in completion.get_completions(before, begun)]


async def test_shell_completion_offers_names_from_the_mesh(cli: Cli) -> None:
    async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh, working(mesh, _critic()):
        await mesh.call("review", timeout=30)
        await mesh.enqueue("review", id="t-17")
        await (await mesh.start("judge", texts=1, id="r-17")).result(30)
        await mesh.schedule("morning", workflow="judge", every=3600)
        for words, found in {
            ("call", "re"): ["review"],
            ("task", "ls", "--capability", ""): ["review", "streammesh.critic.on.ask", "streammesh.critic.votes.taste"],
            ("task", "show", "t-"): ["t-17"],
            ("run", "show", "r"): ["r-17"],
            ("run", "start", ""): ["judge"],
            ("schedule", "next", "mo"): ["morning"],
            ("agents", "show", ""): ["critic", "critic.1"],
            ("task", "show", "*"): [],
        }.items():
            assert await asyncio.to_thread(_completed, cli, *words) == found, words
        await mesh.schedules.named("morning").remove()


def test_completion_is_empty_and_silent_if_redis_is_unavailable(capfd: pytest.CaptureFixture[str]) -> None:
    assert _completed(Cli(f"redis://{CLOSED}", "any"), "task", "show", "") == []
    assert capfd.readouterr() == ("", "")


async def test_agents_ls_shows_capabilities_workflows_votes_and_message_handlers(cli: Cli) -> None:
    async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh, working(mesh, _critic()):
        row = (await asyncio.to_thread(cli.ok, "agents", "ls")).lines[1]
        assert row.endswith("  review run:judge vote:taste on:ask")


async def test_trace_shows_durations_and_collapses_repeated_entries(cli: Cli) -> None:
    async with Mesh.connect(cli.url, namespace=cli.namespace) as mesh, working(mesh, _critic()):
        await (await mesh.start("judge", texts=5, id="many")).result(30)
    top, tasks, *_ = (await asyncio.to_thread(cli.ok, "trace", "many")).lines
    assert ", took " in top or "  took " in top
    assert "task  review  " in tasks
    assert tasks.endswith("  and 4 more like it")


def test_table_wraps_in_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    heads = ("ID", "STATE", "CAPABILITY", "AGENT", "ENQUEUED", "")
    row = ("1a203d10d7eff4dc21f9baf", "dead", "summarize", "librarian.7", "12s ago", "! ValueError: " + "x" * 90)
    for columns in (40, 60, 200):
        monkeypatch.setenv("COLUMNS", str(columns))
        lines = Output(json=False, quiet=False, color=False, time=None).tabular(heads, [row])
        assert max(map(cells, lines)) <= columns
        output = " ".join(lines)
        assert all(word in output for word in (*heads, *row[:5], "ValueError"))
        assert (len(lines) == 2) == (columns == 200)
