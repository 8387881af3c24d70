"""A panel of agents answers a question from a folder of documents.

    ops/demo --ask "Can a task run twice?"              ask the documentation of streammesh
    ops/demo --ask "Who pays?" FOLDER                   ask the text, Markdown, HTML, CSV and Python files in FOLDER
    ops/demo --ask "Who pays?" FOLDER --kill            kill a specialist in mid-answer, and compare the results
    ops/demo --ask "Who pays?" FOLDER --url URL         also stream an answer from an OpenAI-compatible server

The agents are in workers/ask. The first question downloads a model of 23 MB and indexes the folder. The index is kept
in ~/.cache/streammesh-ask, and later questions index only the changed files.

The exit code is 0 if the folder was searched, even if nothing in it is relevant.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from huggingface_hub import get_hf_file_metadata, hf_hub_url
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

from ops.demo_support import printable, stop_all
from streammesh import Chunk, Mesh, MeshError, Restarted, RunHandle, Work
from workers import document_folder, reader
from workers.ask import encoder, index, specialists
from workers.ask.workflow import BATCH_SIZE, ROLES

ROOT = Path(__file__).resolve().parent.parent
MAX_EMBEDDERS = 4
MAX_QUESTION_CHARS = 2000
LEASE = 3.0  # Seconds until the killed agent's work is reassigned. The default of 10 only makes the demo slower.
OUTAGE_S = 5.0
HUB_TIMEOUT_S = 4
APPS = {"ask": "workflow:agent", "embedder": "embedder:agent", "writer": "writer:agent"}


def serve_until_killed(url: str, data: str, role: str) -> None:
    """Run a specialist that holds back its answer once the file `hold` exists, so that it is killed in mid-answer."""
    agent = getattr(specialists, role)

    async def hold(work: Work) -> AsyncIterator[None]:
        yield
        if await asyncio.to_thread(Path(data, "hold").exists):
            await asyncio.to_thread(Path(data, "held").touch)
            await asyncio.Event().wait()

    agent.around(hold)
    agent.lease = LEASE
    agent.run(url, namespace="demo")


def note(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)


def reach_hub() -> None:
    """Raise an error unless the hub offers the model within seconds. A download would retry for much longer."""
    timeout, reply = float(os.environ.get("HF_HUB_ETAG_TIMEOUT") or HUB_TIMEOUT_S), Future[object]()

    def ask() -> None:
        try:
            reply.set_result(get_hf_file_metadata(hf_hub_url(encoder.MODEL, encoder.WEIGHTS), timeout=timeout))
        except Exception as error:
            reply.set_exception(error)

    # The client's timeout covers neither its retries nor a DNS lookup.
    threading.Thread(target=ask, daemon=True).start()
    reply.result(timeout)


def has_model() -> bool:
    if not find_spec("onnxruntime"):
        note("onnxruntime is not installed. Answering by keywords alone.")
        note("On an Intel Mac, it needs Python 3.13 or older. Delete .venv, and set PYTHON=python3.13.")
        return False
    logging.getLogger("huggingface_hub").setLevel(logging.ERROR)
    try:
        if len(encoder.cached()) < len(encoder.FILES):
            reach_hub()
            note(f"Downloading {encoder.MODEL} (23 MB).")
            encoder.download()
    except Exception as error:  # the hub's client passes on the errors of its HTTP library
        note(f"{encoder.MODEL} could not be downloaded ({type(error).__name__}). Answering by keywords alone.")
        note("Check the connection and HTTPS_PROXY. On a slow network, set HF_HUB_ETAG_TIMEOUT=60.")
        return False
    return True


class Demo:
    """Starts each role's processes, and asks the question."""

    def __init__(self, mesh: Mesh, options: argparse.Namespace, data: Path) -> None:
        self.mesh, self.options, self.data = mesh, options, data
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, role: str, *, doomed: bool = False) -> subprocess.Popen[bytes]:
        app = f"workers.ask.{APPS.get(role, f'specialists:{role}')}"
        words = ["-m", "streammesh", "--url", self.mesh.url, "--namespace", "demo", "agent", "--app", app]
        if doomed:
            code = "import sys; from ops.demo_ask import serve_until_killed; serve_until_killed(*sys.argv[1:])"
            words = ["-c", code, self.mesh.url, str(self.data), role]
        environment = os.environ | {
            "STREAMMESH_DOCUMENTS": str(self.options.folder),
            "ASK_INDEX": str(index.location().absolute()),
            "ASK_WRITER_URL": self.options.url,
            "ASK_WRITER_MODEL": self.options.model,
        }
        with (self.data / f"{role}.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, *words], cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.processes.append(process)
        return process

    async def is_open(self, run: RunHandle[Any]) -> bool:
        """Wait briefly, and return whether the run continues. Raises MeshError if it cannot end."""
        await asyncio.sleep(0.05)
        for process in self.processes:
            if process.poll() is not None:
                raise MeshError(f"an agent exited with code {process.returncode}")
        if (state := (await run.head()).state) == "stuck":
            raise MeshError(f"the run {run.id} is stuck")
        return not state.final

    async def answer(self) -> bool:
        """Print the result, and return whether the demo succeeded."""
        options, same = self.options, True
        *others, last = ROLES[:1] if options.keywords_only else ROLES
        for role in ("ask", *others, *(["writer"] if options.url else [])):
            self.start(role)
        victim = self.start(last, doomed=options.kill)
        ask = {"question": options.question, "keywords_only": options.keywords_only}
        run = await self.mesh.start("ask", **ask, write=bool(options.url) and not options.kill, id="ask-1")
        found = await self.search(run)
        report_index(found["index"], options.folder)
        if options.kill:
            note("Asking again, with a crash this time.")
            (self.data / "hold").touch()
            run = await self.mesh.start("ask", **ask, write=bool(options.url), id="ask-2")
            again, _ = await asyncio.gather(self.search(run), self.kill(run, victim, last))
            before, found = found, again | {"index": found["index"]}
            same = found == before
            note(f"The passages and ballots {'are the same as' if same else 'differ from those'} without the crash.")
        if not options.json:
            print(printable(describe(found)), flush=True)
        written = await self.read_answer(run) if options.url and found["passages"] else {"answer": None}
        if options.json:
            print(json.dumps(found | written))
        return same and found["index"]["files"] > 0 and "error" not in written

    async def search(self, run: RunHandle[Any]) -> dict[str, Any]:
        """Wait for the passages. If the run needs embedders, start them and show their progress."""
        columns = "Embedding", BarColumn(), MofNCompleteColumn(), "passages", TimeRemainingColumn()
        progress = Progress(*columns, console=Console(stderr=True), refresh_per_second=2)
        try:
            while await self.is_open(run) and "found" not in (status := await run.status()):
                if (total := status.get("passages")) and not progress.tasks:
                    for _ in range(min(MAX_EMBEDDERS, os.cpu_count() or 1, 1 + total // BATCH_SIZE)):
                        self.start("embedder")
                    progress.add_task("", total=total)
                    progress.start()
                if total:
                    progress.update(progress.task_ids[0], completed=status["done"])
                    await asyncio.sleep(0.5)  # leave the CPU to the embedders
            found: dict[str, Any] = (await run.status()).get("found") or await run.result()
            for bar in progress.tasks:
                progress.update(bar.id, completed=bar.total)
        finally:
            if progress.tasks:
                progress.stop()
        return found

    async def kill(self, run: RunHandle[Any], victim: subprocess.Popen[bytes], role: str) -> None:
        while not (self.data / "held").exists():
            if not await self.is_open(run):
                return
        self.processes.remove(victim)
        victim.kill()
        victim.wait()
        note(f"SIGKILL to the {role} specialist (process {victim.pid}) in mid-answer.")
        await asyncio.sleep(OUTAGE_S)
        replicas = sum(agent.name == role for agent in await self.mesh.agents())
        state = (await run.head()).state
        note(f"After {OUTAGE_S:g} s, its role has {replicas} replicas, and the run is {state}. Starting a new replica.")
        self.start(role)

    async def read_answer(self, run: RunHandle[Any]) -> dict[str, Any]:
        """Print the writer's answer as it arrives. Return {answer}, with `error` if the writer failed."""
        show = not self.options.json
        if show:
            print("\nAnswer:", flush=True)
        async for chunk in run.stream(idle=1):
            if isinstance(chunk, Restarted):
                note("\nThe writer's attempt failed. It starts again.")
            elif not isinstance(chunk, Chunk):
                await self.is_open(run)
            elif show:
                print(printable(chunk.value), end="", flush=True)
        if show:
            print(flush=True)
        try:
            return {"answer": (await run.result())["answer"]}
        except MeshError as error:
            note(f"The writer failed: {error}\nCheck --url, which usually ends in /v1, --model and ASK_WRITER_KEY.")
            return {"answer": None, "error": str(error)}


def report_index(counts: dict[str, Any], folder: Path) -> None:
    other = [path for path, why in counts["skipped"].items() if why == reader.OTHER_KIND]
    unnamed = len(other[5:]) + counts["more_skipped"]
    for path, why in counts["skipped"].items():
        if why != reader.OTHER_KIND:
            note(f"Skipped {path}: {why}")
    if other:
        note(f"Skipped files of other types: {', '.join(other[:5])}")
    if unnamed:
        note(f"Skipped {unnamed} more.")
    if counts["files"]:
        note("Files: {files}, of which {changed} are new or changed. Passages embedded: {embedded}.".format(**counts))
    else:
        note(f"{folder} has no readable documents. Pass a folder with such files: {' '.join(index.EXTENSIONS)}")


def describe(found: dict[str, Any]) -> str:
    if not found["passages"]:
        return "Nothing in these documents seems relevant to the question."
    lines = []
    for place, passage in enumerate(found["passages"], 1):
        text = textwrap.indent(textwrap.dedent(passage["text"].expandtabs(4)), "   ")
        lines += [f"{place}. {passage['path']}:{passage['line']}", text, ""]
    lines.append("Ballots (first three choices):")
    lines += [f"   {role:10}{', '.join(ballot[:3]) or 'abstained'}" for role, ballot in found["ballots"].items()]
    return "\n".join(lines)


async def main(options: argparse.Namespace, data: Path) -> int:
    async with Mesh.connect(f"embedded://{data}", namespace="demo", patience=30) as mesh:
        demo = Demo(mesh, options, data)
        try:
            succeeded = await demo.answer()
        finally:
            stop_all(demo.processes, 5)
    if options.keep:
        note(f"Inspect the run: streammesh --url embedded://{data} --namespace demo run show ask-1")
    return 0 if succeeded else 1


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="ops/demo", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    option = parser.add_argument
    option("--ask", dest="question", required=True, help="the question, in quotes")
    option("folder", nargs="?", type=Path, default=ROOT / "docs", help="the documents (default: docs/)")
    option("--json", action="store_true", help="print {passages: [{text, path, line}], ballots, index, answer, …}")
    option("--kill", action="store_true", help="ask twice, and kill a specialist the second time")
    option(
        "--url",
        default=os.environ.get("ASK_WRITER_URL", ""),
        help="an OpenAI-compatible server, such as http://127.0.0.1:8080/v1; put its key in ASK_WRITER_KEY",
    )
    option("--model", default=os.environ.get("ASK_WRITER_MODEL", ""), help="its model, if it has more than one")
    option("--keep", action="store_true", help="keep the server's data and print how to inspect it")
    options = parser.parse_args()
    if not options.folder.is_dir() or not os.access(options.folder, os.R_OK | os.X_OK):
        parser.error(f"{options.folder} is not a readable folder; pass a folder of documents, or omit it to use docs/")
    options.folder, options.question = options.folder.resolve(), printable(options.question).strip()
    if not 0 < len(options.question) <= MAX_QUESTION_CHARS:
        parser.error(f"the question has {len(options.question)} characters; use 1 to {MAX_QUESTION_CHARS}")
    if (options.url or options.model) and not options.url.startswith(("http://", "https://")):
        parser.error("the writer needs a --url that starts with http:// or https://, such as http://127.0.0.1:8080/v1")
    return options


if __name__ == "__main__":
    options = arguments()
    document_folder.ROOT = options.folder
    sys.stdout.reconfigure(errors="replace")  # type: ignore[union-attr]
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # Clean up as after Ctrl-C.
    data = Path(tempfile.mkdtemp(prefix="streammesh-demo-"))
    try:
        options.keywords_only = not has_model()
        code = asyncio.run(main(options, data))
    except MeshError as error:
        sys.exit(f"ops/demo: {error}; the logs are in {data}. To rebuild the index, delete {index.location()}")
    except KeyboardInterrupt:
        code = 130
    if not options.keep:
        shutil.rmtree(data, ignore_errors=True)
    sys.exit(code)
