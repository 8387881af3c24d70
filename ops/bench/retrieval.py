"""Counts how often the panel in workers/ask finds the right passage, and how often each searching role does alone.

    pip download --no-deps --no-binary flask flask==3.1.2 && tar xf flask-3.1.2.tar.gz
    python -m ops.bench.retrieval flask-3.1.2/docs

The default questions are about the documentation of Flask, by Pallets (BSD-3-Clause). A model wrote them and labelled
the lines that answer them, without seeing any search result. A passage is right if it overlaps those lines.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from streammesh import Mesh
from streammesh.testing import working
from workers import document_folder
from workers.ask import embedder, index, specialists, workflow


def is_right(source: str, answers: list[dict[str, Any]]) -> bool:
    path, _, line = source.rpartition(":")
    with index.connect() as db:
        [text] = db.execute("SELECT text FROM passages WHERE path = ? AND line = ?", (path, int(line))).fetchone()
    first, last = int(line), int(line) + text.count("\n")
    return any(answer["path"] == path and first <= answer["last"] and last >= answer["first"] for answer in answers)


async def measure(labels: dict[str, Any], data: str) -> None:
    agents = workflow.agent, embedder.agent, *(getattr(specialists, role) for role in workflow.ROLES)
    first, among_three, declined = Counter[str](), Counter[str](), Counter[str]()

    async def ask(question: str) -> dict[str, list[str]]:
        found = await (await mesh.start("ask", question=question)).result()
        return found["proposals"] | {"panel": ["{path}:{line}".format(**passage) for passage in found["passages"]]}

    async with Mesh.connect(f"embedded://{data}") as mesh, working(mesh, *agents, timeout=120):
        for item in labels["questions"]:
            for name, sources in (await ask(item["question"])).items():
                right = [is_right(source, item["answers"]) for source in sources[:3]]
                first[name] += any(right[:1])
                among_three[name] += any(right)
        for question in labels["unrelated"]:
            declined.update(name for name, sources in (await ask(question)).items() if not sources)
    print(f"{labels['source']}: {len(labels['questions'])} questions, and {len(labels['unrelated'])} unrelated ones")
    for name in first:
        print(f"{name:10}first: {first[name]}, among three: {among_three[name]}, unrelated declined: {declined[name]}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the documents")
    parser.add_argument("--questions", type=Path, default=Path(__file__).with_suffix(".json"), help="the labels")
    options = parser.parse_args()
    if not options.folder.is_dir():
        parser.error(f"{options.folder} is not a folder; see --help for how to get the documents")
    document_folder.ROOT = options.folder
    with tempfile.TemporaryDirectory() as data:
        asyncio.run(measure(json.loads(options.questions.read_text()), data))
