"""Runs the replay checks that need no Redis, in one process of another Python version.

    python -m tests.runs.other_python_checks COUNT [FILE…]

The first output line has a fingerprint of the journals of all shapes, a fingerprint of COUNT random programs, and the
number of recorded journals that replay. Then the tests in the FILEs must pass.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from pathlib import Path


async def replay_corpus() -> int:
    """Replay every prefix of every recorded journal inside of a running task, as an agent does it; their number."""
    from streammesh.runs.replay import read, replay_every_prefix
    from streammesh.runs.workflow import Workflow
    from tests.runs.shapes import SHAPES

    journals = sorted(Path(__file__).with_name("journals").glob("*/*.jsonl"))
    for journal in journals:
        name = journal.stem.partition("-")[0]
        found = replay_every_prefix(Workflow.make(name, 1, SHAPES[name].function), read(journal), id="r1")
        assert not found.remark, (journal, found)
    return len(journals)


def main(count: int, files: list[str]) -> int:
    # Addresses order sets: memory is laid out otherwise than in the process that compares.
    ballast = [object() for _ in range(7777)]

    import pytest

    from tests.runs import programs, test_replay_invariants

    # The checks collect garbage often, and need not scan the modules each time.
    gc.freeze()
    print(test_replay_invariants.fingerprint(), programs.main(count), asyncio.run(replay_corpus()), flush=True)  # noqa: T201
    assert ballast
    # Pytest cannot rewrite the assertions of an installed streammesh, which is already imported.
    return pytest.main(["-q", "-x", "--assert=plain", "--noconftest", "-p", "no:cacheprovider", *files]) if files else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
