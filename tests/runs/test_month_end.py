"""Root causes, policies per call, children's deadlines, the injected client and schedules work together."""

from __future__ import annotations

from pathlib import Path

import pytest

from streammesh.errors import RunCancelled, RunFailed
from streammesh.testing import assert_replays
from tests.conftest import ended
from tests.runs.month_end import build
from tests.support.eventually import eventually
from tests.support.serving import evict

ROOT = Path(__file__).parents[2]


@pytest.mark.sharded
async def test_they_survive_kills_a_replay_a_retry_and_a_fork(mesh, mesh_clock, script, tmp_path):
    def start(retry_limit):
        return script(
            f"import sys\nsys.path.insert(0, {str(ROOT)!r})\nfrom pathlib import Path\n"
            f"from tests.runs.month_end import build\n"
            f"build(Path({str(tmp_path)!r}), {retry_limit}).run(URL, namespace=SPACE)"
        )

    async def kill(process):
        process.kill()
        process.wait()
        await evict(mesh, "books")

    def exports():
        return len((tmp_path / "exports").read_text()) if (tmp_path / "exports").exists() else 0

    async def has_sent_both():
        return any(record.get("path") == "send.1" for record in await run.history())

    async def failure(handle):
        with pytest.raises(RunFailed) as failed:
            await handle.result(60)
        return failed.value.cause_type

    (tmp_path / "held").touch()
    (tmp_path / "outage").touch()
    schedule = await mesh.schedule("reminders", task="remind", cron="0 0 29 2 *")
    # The last shard, because the first one holds the limits.
    id = next(id for id in map(str, range(99)) if mesh.keys.shard_of(id) == mesh.keys.shards - 1)
    process, run = start(1), await mesh.start("close", id=id)
    await eventually(has_sent_both, 60)
    await kill(process)
    await mesh_clock.jump(hours=2)
    process = start(1)
    await eventually(exports, 60)
    await kill(process)

    # The task keeps its policy, although the new code asks for another.
    (tmp_path / "held").unlink()
    process = start(0)
    assert (await failure(run), exports()) == ("OSError", 3)
    await run.retry()
    assert (await failure(run), exports()) == ("OSError", 4)
    assert (await failure(await run.fork("export.0")), exports()) == ("OSError", 5)

    (tmp_path / "outage").unlink()
    await run.retry()
    expected = {
        "detached": f"{id}:detached",
        "awaited": "cancelled by its deadline",
        "cause": ["NoFunds", {"cents": 7}],
        "schedules": ["reminders paused"],
        "export": "exported",
    }
    assert await run.result(60) == expected
    assert await (await run.fork("export.0")).result(60) == expected
    assert_replays(build(tmp_path, 5), await run.history(), id=id)
    assert not (await mesh.run(f"{id}:detached").head()).state.final
    await mesh_clock.jump(hours=2)
    for name, number in (("detached", 1), ("awaited", 2)):
        with pytest.raises(RunCancelled, match="its deadline"):
            await mesh.run(f"{id}:{name}").result(60)
        assert await mesh.run(f"{id}:{name}").status() == {"numbers": [number]}
    process.terminate()
    assert ended(process)[0] == 0
    await schedule.remove()
    async for letter in mesh.dead.letters():
        await mesh.dead.remove(letter)
