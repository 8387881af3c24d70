"""`streammesh migrate`. tests/releases checks that the current code finishes the migrated work."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import tempfile
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.errors import MeshMismatch
from streammesh.migration import migration
from streammesh.store.embedded import Embedded
from tests.cli.conftest import Cli
from tests.releases.stored_meshes import NAMESPACE, connect, dump, restore
from tests.support.servers import Server
from tests.support.topologies import Cluster


@pytest.fixture
def cli(url: str) -> Cli:
    """The command line for a layout 1 mesh with three shards."""
    restore("02012eb2-3", url)
    return Cli(url, NAMESPACE)


@pytest.fixture
def ask(url: str) -> Iterator[Any]:
    with connect(url) as client:
        yield client.execute_command


def test_dry_run_reports_counts_and_changes_nothing(cli: Cli) -> None:
    before = dump(cli.url)
    plan = cli.ok("migrate", "--dry-run", "--json").json
    assert plan == plan | {"outcome": "planned", "shards": 3, "keys": len(before), "schedules": 2, "topics": 1}
    assert plan["tasks"] == sum("}:task:" in key for key in before)
    assert (plan["runs"], plan["votes"], plan["auctions"]) == (21, 3, 5)
    assert "dry run: nothing was changed" in cli.ok("migrate", "--dry-run").out
    assert dump(cli.url) == before


def test_migrate_without_a_terminal_requires_the_yes_flag(cli: Cli) -> None:
    before = dump(cli.url)
    refused = cli("migrate")
    assert (refused.code, "pass --yes" in refused.err) == (2, True)
    assert dump(cli.url) == before


def test_migrated_runs_are_listed_and_no_old_key_is_left(cli: Cli) -> None:
    before = dump(cli.url)
    assert "was migrated" in cli.ok("migrate", "--yes").out
    assert {"sleeper", "paused"} <= set(cli.ok("run", "ls", "-q").lines)
    assert cli.ok("run", "ls", "--state", "failed", "-q").lines == ["failing"]
    after = dump(cli.url)
    assert not [key for key in after if key.startswith("{shop.") or "migration" in key or key.endswith(":journal")]
    assert sum(one["expires"] for key, one in after.items() if "vanished" not in key) == sum(
        one["expires"] for key, one in before.items() if "vanished" not in key
    )


def test_migrate_exits_6_while_an_agent_holds_a_lease(cli: Cli, ask: Any) -> None:
    ask("HSET", "{shop}:agent:old-a.1", "name", "old-a")
    ask("ZADD", "{shop}:agents", 1, "old-a.1")
    before = dump(cli.url)
    for option in ("--yes", "--dry-run"):
        refused = cli("migrate", option)
        assert (refused.code, "agents are running: old-a.1" in refused.err) == (6, True)
    assert dump(cli.url) == before


def test_migrate_changes_nothing_if_the_mesh_is_up_to_date_or_does_not_exist(url: str) -> None:
    cli = Cli(url, NAMESPACE)
    assert "does not exist" in cli.ok("migrate").out
    assert dump(url) == {}
    restore("53baeb4f-3", url)
    before = dump(url)
    assert "already current" in cli.ok("migrate").out
    assert dump(url) == before


def test_migrate_exits_2_if_the_mesh_has_an_unknown_key_layout_version(cli: Cli, ask: Any) -> None:
    ask("HSET", "{shop}:meta", "layout", 3)
    refused = cli("migrate", "--yes")
    assert (refused.code, "upgrade streammesh" in refused.err) == (2, True)


def test_command_on_an_unmigrated_mesh_tells_the_user_to_run_migrate(cli: Cli) -> None:
    assert "run `streammesh migrate -N shop`" in cli("run", "ls").err


class Killed(Exception):
    pass


def _comparable(keys: dict[str, Any]) -> dict[str, Any]:
    """Without the times and entry IDs that a migration makes, and the order in which it requeues entries."""
    for key, one in keys.items():
        if one["type"] == "stream":
            keys[key] = sorted(fields for _, fields in one["value"])
        elif one["type"] == "hash":
            keys[key] = {name: text for name, text in one["value"].items() if name not in ("entry", "letter")}
        elif key.endswith((":vanished", ":halted-runs", ":letters")):
            keys[key] = sorted(one["value"])
    return keys


@pytest.mark.full
async def test_migration_resumes_after_an_interruption_at_any_batch(
    url: str, ask: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration, "BATCH", 20)

    async def migrate(batches: int | None = None) -> int:
        done = []

        def progress(keys: int) -> None:
            assert keys <= 20
            done.append(keys)
            if len(done) == batches:
                raise Killed

        async with migration.connect(url, NAMESPACE) as connected:
            assert await connected.run(progress) == []
        return len(done)

    restore("02012eb2-3", url)
    assert await migrate() > 10
    expected = _comparable(dump(url))
    ask("FLUSHDB")
    restore("02012eb2-3", url)
    # A restart repeats its phase, so each attempt gets one batch further than the last one in that phase.
    phase, batches = "queues", 1
    while phase:
        try:
            await migrate(batches)
        except Killed:
            with pytest.raises(MeshMismatch, match=r"partly migrated.*streammesh migrate"):
                await Mesh.connect(url, namespace=NAMESPACE).open()
        reached = ask("HGET", "{shop}:meta", "migration")
        phase, batches = reached, batches + 1 if reached == phase else 1
    assert _comparable(dump(url)) == expected


async def test_concurrent_migrations_convert_everything_once(
    url: str, ask: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration, "BATCH", 20)

    async def migrated(commands: int) -> dict[str, Any]:
        async def migrate() -> None:
            async with migration.connect(url, NAMESPACE) as connected:
                assert await connected.run() == []

        ask("FLUSHDB")
        restore("02012eb2-3", url)
        await asyncio.gather(*(migrate() for _ in range(commands)))
        return _comparable(dump(url))

    assert await migrated(2) == await migrated(1)


def test_ids_that_look_like_key_suffixes_are_preserved(url: str, ask: Any) -> None:
    ask("HSET", "{shop}:meta", "layout", 1, "shards", 1)
    for id in ("order:journal", "order:large"):
        ask("HSET", f"{{shop}}:run:{id}", "state", "parked", "capability", "order", "version", 1)
        ask("RPUSH", f"{{shop}}:run:{id}:journal", id)
    ask("HSET", "{shop}:vote:board:ballots", "state", "decided")
    ask("HSET", "{shop}:task:house:work", "state", "succeeded", "capability", "clean")
    Cli(url, NAMESPACE).ok("migrate", "--yes")
    for id in ("order:journal", "order:large"):
        assert ask("HGET", f"{{shop}}:run:{id}", "state") == "parked"
        assert ask("LRANGE", f"{{shop}}:journal:{id}", 0, -1) == [id]
    assert ask("EXISTS", "{shop}:vote:board:ballots", "{shop}:task:house:work") == 2


def test_long_traces_are_converted_over_several_batches(cli: Cli, ask: Any) -> None:
    lines = [json.dumps({"what": "task", "name": "echo", "id": str(number)}) for number in range(6000)]
    for flow in "abc":
        ask("RPUSH", f"{{shop}}:flow:{flow}", *lines, "not JSON")
    cli.ok("migrate", "--yes")
    for flow in "abc":
        *converted, last = ask("LRANGE", f"{{shop}}:flow:{flow}", 0, -1)
        assert [json.loads(line) for line in converted] == [{"task": "echo", "id": str(n)} for n in range(6000)]
        assert last == "not JSON"


def test_other_meshes_are_not_touched(cli: Cli, ask: Any) -> None:
    others = ("{shop.3}:run:a:journal", "{shop.eu}:run:a:journal", "{shops}:run:a:journal")
    for key in others:
        ask("RPUSH", key, "kept")
    cli.ok("migrate", "--yes")
    assert ask("EXISTS", *others) == len(others)


def test_migrate_changes_nothing_if_a_shard_key_prefix_collides_with_another_mesh(cli: Cli, ask: Any) -> None:
    ask("HSET", "{shop.2}:meta", "layout", 1, "shards", 1)
    before = dump(cli.url)
    assert "shares the keys {shop.2}:*" in cli("migrate", "--yes").err
    assert dump(cli.url) == before


def test_migrate_exits_1_instead_of_overwriting_an_existing_key(cli: Cli, ask: Any) -> None:
    ask("RPUSH", "{shop}:run:twice:journal", "old")
    ask("RPUSH", "{shop}:journal:twice", "new")
    outcome = cli("migrate", "--yes")
    assert (outcome.code, "{shop}:run:twice:journal" in outcome.err) == (1, True)
    assert [ask("LINDEX", key, 0) for key in ("{shop}:run:twice:journal", "{shop}:journal:twice")] == ["old", "new"]


def test_migrate_converts_the_data_folder_of_an_embedded_server(tmp_path: Path) -> None:
    server = Embedded(tmp_path / "data")
    server.start()
    try:
        restore("02012eb2-1", server.url)
    finally:
        server.release()
    cli = Cli(f"embedded://{server.folder}", NAMESPACE)
    cli.ok("migrate", "--yes")
    assert not server.alive()
    assert "sleeper" in cli.ok("run", "ls", "-q").lines


def test_migrate_fails_if_an_embedded_server_of_the_old_release_is_still_using_the_data_folder(tmp_path: Path) -> None:
    folder = tmp_path.resolve() / ("long" * 30)
    digest = sha256(str(folder).encode()).hexdigest()[:16]
    path = Path(tempfile.gettempdir()) / f"streammesh-{os.getuid()}-{digest}.sock"
    with socket.socket(socket.AF_UNIX) as old_server:
        old_server.bind(str(path))
        try:
            old_server.listen()
            assert "server is still running" in Cli(f"embedded://{folder}", NAMESPACE)("migrate", "--yes").err
        finally:
            path.unlink()
    assert not folder.exists()


def test_migration_works_on_a_redis_server(redis_server: Server) -> None:
    restore("02012eb2-3", redis_server.scratch)
    try:
        cli = Cli(redis_server.scratch, NAMESPACE)
        cli.ok("migrate", "--yes")
        assert "sleeper" in cli.ok("run", "ls", "-q").lines
    finally:
        redis_server.clear()


@pytest.mark.full
async def test_on_redis_cluster_only_a_mesh_with_one_shard_can_be_migrated(cluster: Cluster, namespace: str) -> None:
    cli = Cli(cluster.url, namespace)
    async with Mesh.connect(cluster.url, namespace=namespace, shards=1) as mesh:
        await mesh.store.command("RPUSH", f"{mesh.keys.run('order')}:journal", "record")
        await mesh.store.command("HSET", mesh.keys.meta, "layout", 1, "shards", 3)
        assert "standalone Redis" in (await asyncio.to_thread(cli, "migrate", "--yes")).err
        await mesh.store.command("HSET", mesh.keys.meta, "shards", 1)
        await asyncio.to_thread(cli.ok, "migrate", "--yes")
        assert await mesh.store.command("LRANGE", mesh.keys.journal("order"), 0, -1) == ["record"]
