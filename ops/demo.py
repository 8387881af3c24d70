"""Summarizes a folder of documents in one workflow run while agents are being killed.

    ops/demo                     summarize the standard library of this Python
    ops/demo FOLDER              summarize every .md, .txt, .rst, .html and .py file under FOLDER
    ops/demo --topology KIND     run on `sentinel` (a primary and two replicas) or `cluster` (three primaries,
                                 each with a replica), and kill a primary too
    ops/demo --agents            run the demo with LLM agents instead; see `ops/demo --agents --help`
    ops/demo --ask QUESTION      search a folder with a real model instead; see `ops/demo --ask --help`

The `digest` workflow (workers/digest.py) starts a child run for each document. Four agents propose summaries, score
them and vote. Long documents are auctioned. In each of these phases, the demo sends SIGKILL to an agent that is doing
the work. It also kills the agent that executes the top-level run. A new process replaces each killed agent.

The exit code is 0 if the digest was written, every run ended once and every step has exactly one outcome. With only a
few documents, the run may finish before an agent can be killed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import textwrap
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn
from rich.table import Column, Table

from ops.demo_support import stop_all
from ops.lost_or_doubled import Audit
from streammesh import Chunk, Mesh, MeshError, RunHandle
from streammesh.registry.agent_info import AgentInfo
from streammesh.tasks.record import POISON
from tests.support.topologies import Cluster, Sentinels

AGENTS = 4
LEASE = 2.0  # Seconds until a killed agent's work is reassigned. The default of 10 only makes the demo slower.
RUN = "digest-1"
ANSWER_TIMEOUT = 60  # Seconds that --ask waits for an answer.
ROOT = Path(__file__).resolve().parent.parent


@dataclass(frozen=True, slots=True)
class Target:
    """Selects an agent to kill once the fraction ``after`` of the documents is done.

    The agent must hold an entry of ``stream`` ({} stands for its ID) whose ``field`` ends with ``suffix``. If there is
    no stream, the target is the agent that executes the top-level run.
    """

    description: str
    after: float
    stream: str = ""
    field: str = ""
    suffix: str = ""


TARGETS = (
    Target("while it was proposing a summary", 0.03, "mail:{}", "type", "collect.ask"),
    Target("while it was working on an auction it had won", 0.06, "inbox:{}", "id", "/work"),
    Target("while it was scoring a proposal", 0.15, "tasks:criticize"),
    Target("while it was voting", 0.25, "mail:{}", "type", "vote.open"),
    Target("while it was executing the top-level run", 0.35),
)


class Demo:
    """Starts the agents and the run, and kills the targets."""

    def __init__(
        self,
        mesh: Mesh,
        folder: Path,
        data: Path,
        progress: Progress,
        servers: Cluster | Sentinels | None = None,
        ask: bool = False,
    ) -> None:
        self.mesh = mesh
        #: Seconds to wait for the user's answer, or 0 to ask nothing.
        self.ask = ANSWER_TIMEOUT if ask else 0
        self.folder = folder
        self.data = data
        self.progress = progress
        self.agents: dict[int, subprocess.Popen[bytes]] = {}
        self.started = 0
        #: The fraction of documents that are done.
        self.done = 0.0
        #: The replicated servers whose primary is killed, or None for a single server.
        self.servers = servers
        #: Description of a target -> the ID of the killed agent, or the port of the killed primary.
        self.killed: dict[str, str] = {}

    # -- agents

    def start_agent(self) -> None:
        self.started += 1
        command = [
            sys.executable,
            "-m",
            "streammesh",
            "--url",
            self.mesh.url,
            "--namespace",
            self.mesh.namespace,
            "agent",
            "--app",
            "workers.all_workers:agent",
            "--lease",
            str(LEASE),
            "--slots",
            "4",
        ]
        with (self.data / f"agent-{self.started}.log").open("ab") as file:
            agent = subprocess.Popen(
                command,
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                env=os.environ | {"STREAMMESH_DOCUMENTS": str(self.folder)},
            )
        self.agents[agent.pid] = agent

    async def wait_until_ready(self) -> None:
        deadline = time.monotonic() + 60
        while sum(agent.state == "ready" for agent in await self.mesh.agents()) < len(self.agents):
            for agent in self.agents.values():
                if agent.poll() is not None:
                    raise SystemExit(
                        f"an agent exited during startup with code {agent.returncode}; see its log in {self.data}"
                    )
            if time.monotonic() > deadline:
                raise SystemExit(f"the agents were not ready within a minute; see their logs in {self.data}")
            await asyncio.sleep(0.05)

    async def kill_all(self) -> None:
        """Kill the targets in order, and the primary after the first one."""
        for target in TARGETS:
            await self.kill(target)
            if self.servers and "primary" not in self.killed:
                primary = await asyncio.to_thread(self.servers.primary)
                primary.kill()
                self.killed["primary"] = str(primary.port)
                self.progress.console.print(f"  SIGKILL to the [bold]primary[/] on port {primary.port}")

    async def kill(self, target: Target) -> None:
        """Wait until an agent matches the target, then kill and replace it. At least one other agent stays alive.

        The agent is paused with SIGSTOP first, so that it cannot finish the work between the check and the kill.
        """
        while True:
            ready = [agent for agent in await self.mesh.agents() if agent.state == "ready" and self.pid(agent)]
            found = await self.holders(ready, target) if len(ready) >= AGENTS // 2 and self.done >= target.after else []
            for agent in found:
                pid = self.pid(agent)
                os.kill(pid, signal.SIGSTOP)
                held = False
                try:
                    # Check twice: commands that the agent sent before SIGSTOP have arrived by the second check.
                    held = bool(await self.holders([agent], target) and await self.holders([agent], target))
                    held = held and not await self.runs_twice_reclaimed_task(agent)
                finally:
                    os.kill(pid, signal.SIGKILL if held else signal.SIGCONT)
                if held:
                    await asyncio.to_thread(self.agents.pop(pid).wait)
                    self.killed[target.description] = agent.id
                    self.progress.console.print(f"  SIGKILL to [bold]{agent.id}[/] {target.description}")
                    self.start_agent()
                    return
            await asyncio.sleep(0.005)

    async def runs_twice_reclaimed_task(self, agent: AgentInfo) -> bool:
        """Whether the agent runs a task that has already lost two agents. A third loss would dead-letter the task."""
        # With a prefix, the list reads the records. The queues lack an auctioned task that the winner has not read yet.
        running = await self.mesh.tasks(state="running", prefix=RUN, limit=200)
        return any(task.agent == agent.id and task.attempt >= POISON for task in running)

    def pid(self, agent: AgentInfo) -> int:
        """The agent's process ID if this demo started it and has not killed it, otherwise 0."""
        pid = int(agent.fields["pid"])
        return pid if pid in self.agents else 0

    async def holders(self, agents: list[AgentInfo], target: Target) -> list[AgentInfo]:
        """The agents that currently match the target."""
        if not target.stream:
            head = await self.mesh.run(RUN).head()
            return [
                agent for agent in agents if (head.fields["state"], head.fields.get("agent")) == ("running", agent.id)
            ]
        store, keys = self.mesh.store, self.mesh.keys
        streams = [
            (agent, keys.prefix(shard) + target.stream.format(agent.id))
            for shard in range(keys.shards)
            for agent in agents
        ]
        pending = await store.commands(
            [("XPENDING", stream, "agents", "-", "+", 10, agent.id) for agent, stream in streams]
        )
        entries = [
            (agent, ("XRANGE", stream, entry[0], entry[0]))
            for (agent, stream), reply in zip(streams, pending, strict=True)
            for entry in ([] if isinstance(reply, Exception) else reply)
        ]
        if not target.field:
            return [agent for agent in agents if any(holder is agent for holder, _ in entries)]
        found = []
        for (agent, _), reply in zip(entries, await store.commands([read for _, read in entries]), strict=True):
            flat = [] if isinstance(reply, Exception) or not reply else reply[0][1]
            if dict(zip(flat[::2], flat[1::2], strict=True)).get(target.field, "").endswith(target.suffix):
                found.append(agent.id)
        return [agent for agent in agents if agent.id in found]

    def stop_agents(self) -> None:
        stop_all(self.agents.values(), 15)

    # -- the run

    async def run(self, folder: Path) -> dict[str, Any]:
        """Start the run, kill the targets while it is in progress, and return its result."""
        title = f"Digest of {folder.name}"
        handle = await self.mesh.start("digest", folder=str(folder), title=title, ask=self.ask, id=RUN)
        result = asyncio.create_task(handle.result())
        killing = asyncio.create_task(self.kill_all())
        bar = self.progress.add_task("listing", total=None, summary="")
        streaming = asyncio.create_task(self.show_summaries(handle, bar))
        question_shown = False
        while not result.done():
            status = await handle.status()
            done, total = status.get("done", 0), status.get("documents")
            self.done = done / total if total else 0.0
            self.progress.update(bar, completed=done, total=total, description=status.get("phase", "listing"))
            if status.get("phase") == "asking" and not question_shown:
                question_shown = True
                await self.show_question()
            await asyncio.wait({result}, timeout=0.02)
        if killing.done():
            await killing
        killing.cancel()
        streaming.cancel()
        found: dict[str, Any] = await result
        return found

    async def show_summaries(self, handle: RunHandle[Any], bar: TaskID) -> None:
        """Show the latest summary that the run has streamed next to the progress bar."""
        with contextlib.suppress(MeshError):
            async for chunk in handle.stream():
                if isinstance(chunk, Chunk):
                    # A step emits plain sentences. The workflow emits a dict for each document.
                    summary = chunk.value if chunk.step else chunk.value["says"]
                    if summary:
                        self.progress.update(bar, summary=textwrap.shorten(summary, 60, placeholder=" …"))

    async def show_question(self) -> None:
        """Print the run's question and the command that answers it."""
        url = self.servers.url if self.servers else f"embedded://{self.data}"
        command = f"streammesh --url '{url}' --namespace {self.mesh.namespace} inbox answer"
        for question in await self.mesh.inbox.questions(to="editor"):
            self.progress.console.print(
                f"{question.text}\nAnswer within {ANSWER_TIMEOUT} s from another terminal:", markup=False
            )
            self.progress.console.print(
                f"  {command} {question.id} {question.options[1]}", markup=False, soft_wrap=True
            )


def report(console: Console, folder: Path, audit: Audit, result: dict[str, Any], seconds: float) -> bool:
    """Print the audit. Return True if nothing was lost or doubled."""
    table = Table(title=f"digest of {escape(folder.name)}", title_justify="left")
    row = {
        "documents": result["documents"],
        "runs": audit.runs,
        "steps": audit.steps,
        "takeovers": audit.takeovers,
        "lost": len(audit.lost),
        "doubled": len(audit.doubled),
        "seconds": f"{seconds:.1f}",
    }
    for column in row:
        table.add_column(column, justify="right")
    table.add_row(*map(str, row.values()))
    console.print(table)
    collaborations = Table()
    for column in ("collaboration", "count", "outcome"):
        collaborations.add_column(column, justify="right" if column == "count" else "left")
    for what, outcomes in sorted(audit.outcomes.items()):
        for n, (outcome, count) in enumerate(outcomes.most_common()):
            collaborations.add_row("" if n else what, str(count), outcome)
    if audit.outcomes:
        console.print(collaborations)
    chosen = ", ".join(f"{method} {count}" for method, count in result["methods"].items())
    console.print(f"summaries by method: {chosen or 'none'}")
    skipped = result["refused"]
    for file in skipped[:5]:
        console.print(f"  skipped {file['path']}: {file['why']}", markup=False)
    if len(skipped) > 5:
        console.print(f"  … and {len(skipped) - 5} more that could not be read")
    console.print(f"\ncondensed journal of {RUN}:")
    for line in audit.timeline:
        console.print(f"  {line}", markup=False, highlight=False, soft_wrap=True)
    for problem in (*audit.lost, *audit.doubled):
        console.print(f"  [red]{escape(problem)}[/]")
    return not audit.lost and not audit.doubled


async def main(
    folder: Path,
    output: Path,
    data: Path,
    keep: bool,
    console: Console,
    servers: Cluster | Sentinels | None = None,
    ask: bool = False,
) -> int:
    started = time.monotonic()
    with Progress(
        TextColumn("{task.description}"),
        BarColumn(bar_width=20),
        MofNCompleteColumn(),
        TextColumn("documents"),
        TimeElapsedColumn(),
        # The summary takes only the remaining width, so that it cannot push the bar out of a narrow terminal.
        TextColumn("{task.fields[summary]}", style="dim", markup=False, table_column=Column(ratio=1, no_wrap=True)),
        expand=True,
        console=console,
    ) as progress:
        url = servers.url if servers else f"embedded://{data}"
        async with Mesh.connect(url, namespace="demo", patience=30) as mesh:
            demo = Demo(mesh, folder, data, progress, servers, ask)
            try:
                for _ in range(AGENTS):
                    demo.start_agent()
                await demo.wait_until_ready()
                result = await demo.run(folder)
                seconds = time.monotonic() - started
                audit = await Audit.read(mesh, RUN)
            finally:
                demo.stop_agents()
    if not result["documents"]:
        console.print(
            f"no readable documents under {folder} (.md .txt .rst .html .py); nothing was written", markup=False
        )
        return 1
    await asyncio.to_thread(output.write_text, result["markdown"], encoding="utf-8")
    intact = report(console, folder, audit, result, seconds)
    planned = len(TARGETS) + bool(servers)
    if len(demo.killed) < planned:
        console.print(
            f"The run finished after {len(demo.killed)} of {planned} planned kills. "
            "To see all of them, use a larger folder or run ops/demo without one."
        )
    console.print(f"wrote {output}", markup=False, soft_wrap=True)
    if keep:
        console.print(
            f"inspect the run: streammesh --url embedded://{data} --namespace demo run show {RUN}", soft_wrap=True
        )
    return 0 if intact else 1


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ops/demo", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "folder", nargs="?", type=Path, default=Path(sysconfig.get_path("stdlib")), help="the documents to summarize"
    )
    parser.add_argument(
        "-o", "--output", type=Path, default=Path("digest.md"), help="the file to write (default: digest.md)"
    )
    parser.add_argument("--ask", action="store_true", help="without a question: choose one summary yourself")
    parser.add_argument("--keep", action="store_true", help="keep the server's data and print how to inspect it")
    parser.add_argument(
        "--topology", choices=("sentinel", "cluster"), help="run on replicated servers and kill a primary"
    )
    return parser.parse_args()


if __name__ == "__main__":
    options = arguments()
    if not options.folder.is_dir():
        sys.exit(
            f"ops/demo: {options.folder} is not a folder; pass a folder of documents, or omit it to use the standard "
            "library"
        )
    if options.output.is_dir() or not options.output.parent.is_dir():
        sys.exit(f"ops/demo: cannot write {options.output}; pass -o a file name in an existing folder")
    data = Path(tempfile.mkdtemp(prefix="streammesh-demo-"))
    kinds = {"sentinel": Sentinels, "cluster": Cluster}
    servers = kinds[options.topology]("valkey", data / "servers") if options.topology else None
    try:
        with servers or contextlib.nullcontext():
            code = asyncio.run(
                main(
                    options.folder.resolve(),
                    options.output.resolve(),
                    data,
                    options.keep and not servers,
                    Console(stderr=False),
                    servers,
                    options.ask,
                )
            )
    except MeshError as error:
        sys.exit(f"ops/demo: {error}; the logs are in {data}")
    except KeyboardInterrupt:
        code = 130
    if not options.keep:
        shutil.rmtree(data, ignore_errors=True)
    sys.exit(code)
