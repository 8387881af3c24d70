"""Mutation tests: each failover test must fail when the bug that it guards against is injected."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import AskError

from streammesh import Mesh
from streammesh.agent.liveness.sweep import Sweep
from streammesh.errors import MeshError, ResultTimeout, StoreUnavailable
from streammesh.store import link
from streammesh.store.confirmations import Confirmations
from streammesh.store.link import Link, ServerLinks
from streammesh.store.store import Store
from streammesh.store.stream_tail import Tail
from streammesh.store.thread_link import ThreadLink
from tests.store import test_durability, test_failovers, test_stream_tail, test_topology
from tests.store.test_stream_tail import Pair, pair  # noqa: F401 - a fixture
from tests.support.topologies import Cluster, Sentinels, ask

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture
def own(tmp_path: Path) -> Iterator[Cluster]:
    """A separate cluster, because a planted bug may leave it broken."""
    with Cluster("valkey", tmp_path / "nodes") as found:
        yield found


async def test_failover_tests_fail_if_one_unavailable_server_stops_all_lease_renewals(
    own: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_all = ThreadLink.run_all

    def one_by_one(self: ThreadLink, calls: Sequence[Any]) -> list[Any]:
        replies = []
        for call in calls:
            replies += run_all(self, [call])
            if isinstance(replies[-1], MeshError):
                raise replies[-1]
        return replies

    monkeypatch.setattr(ThreadLink, "run_all", one_by_one)
    with pytest.raises(AssertionError, match=r"assert \d+ < \(1000 \* 1.0\)"):
        await test_failovers.test_leases_in_other_shards_are_renewed_while_one_server_is_down(own, namespace)


async def test_failover_tests_fail_if_calls_stay_with_the_old_primary(
    own: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stay(_: Store) -> None: ...

    monkeypatch.setattr(Store, "_follow_switch", stay)
    with pytest.raises(AssertionError, match="served <= "):
        await test_failovers.test_no_served_shard_waits_for_a_call_to_a_frozen_server(own, namespace, monkeypatch, True)


async def test_failover_tests_fail_if_all_servers_share_a_connection(
    own: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    to = ServerLinks.to
    monkeypatch.setattr(ServerLinks, "to", lambda self, _: to(self, None))
    with pytest.raises(AssertionError, match="served <= "):
        await test_failovers.test_no_served_shard_waits_for_a_call_to_a_frozen_server(
            own, namespace, monkeypatch, False
        )


async def test_failover_tests_fail_if_a_stream_reader_keeps_its_cursor_from_the_old_primary(
    pair: Pair,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def stay(self: Tail, _: object) -> None:
        self._checked = self.link.since

    monkeypatch.setattr(Tail, "check", stay)
    with pytest.raises(AssertionError, match=r"assert \[\] == \['2'\]"):
        await test_stream_tail.test_stream_reader_misses_no_new_entries_after_a_failover_to_a_lagging_replica(pair)


async def test_failover_tests_fail_if_agents_ignore_clock_skew_between_servers(
    tmp_path: Path, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class OneForAll(dict[int, float]):
        def get(self, _: int, default: Any = None) -> Any:
            return super().get(0, default)

    begin = Sweep.__init__

    def begun(self: Sweep, *words: Any) -> None:
        begin(self, *words)
        self._ahead = OneForAll()

    monkeypatch.setattr(Sweep, "__init__", begun)
    with pytest.raises(ResultTimeout, match="it is running"):
        await test_failovers.test_tasks_of_a_killed_agent_are_taken_over_despite_clock_skew_between_servers(
            tmp_path, namespace
        )


async def test_slot_migration_test_fails_if_the_client_follows_cluster_ask_redirects(
    own: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = Link.call

    async def followed(self: Link, *words: Any, **options: Any) -> Any:
        try:
            return await call(self, *words, **options)
        except AskError as error:
            async with Redis(host=error.host, port=error.port, decode_responses=True) as other:
                pipe = other.pipeline(transaction=False)
                pipe.execute_command("ASKING")
                pipe.execute_command(*words)
                return (await pipe.execute())[1]

    # Only a write that waits for no replica uses this method.
    monkeypatch.setattr(Link, "call", followed)
    with pytest.raises(pytest.fail.Exception, match=r"DID NOT RAISE .*StoreUnavailable"):
        await test_topology.test_the_advice_for_a_stalled_slot_migration_loses_no_run(own, namespace, "primary")


async def test_failover_tests_detect_a_connection_kept_to_a_demoted_primary(
    tmp_path: Path, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "is_wrong_server", lambda _: False)
    with pytest.raises(StoreUnavailable, match="READONLY"):
        await test_topology.test_client_switches_to_the_new_primary_even_if_the_demoted_primary_still_answers(
            tmp_path, namespace
        )


async def test_failover_tests_fail_if_wait_is_sent_on_a_different_connection_than_the_write(
    tmp_path: Path, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Sentinels("valkey", tmp_path / "set") as sentinels:

        async def confirm(_: Confirmations, __: str, link: Link, ___: object, words: Sequence[Any] = ()) -> Any:
            (reply,) = await link.pipeline([words])
            return reply, ask(sentinels.primary(), "WAIT", 2, 500) == 2

        monkeypatch.setattr(Confirmations, "confirm", confirm)
        async with Mesh.connect(sentinels.url, namespace=namespace, durability="replicas:2") as mesh:
            with pytest.raises(pytest.fail.Exception, match=r"DID NOT RAISE .*Unconfirmed"):
                await test_durability.test_write_that_a_replica_does_not_confirm_raises_but_exists_on_the_primary(
                    sentinels, mesh
                )
