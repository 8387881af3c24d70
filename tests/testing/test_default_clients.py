"""Which of an application's existing clients follow the mesh of a test."""

from __future__ import annotations

import pytest

from streammesh import Mesh, sync
from streammesh.testing.plugin import _isolated_environment


@pytest.fixture(autouse=True)
def production(monkeypatch, url, namespace):
    monkeypatch.setenv("STREAMMESH_REDIS_URL", url)
    monkeypatch.setenv("STREAMMESH_NAMESPACE", namespace)


def ids(mesh):
    return sorted(record.id for record in mesh.tasks())


def test_a_module_level_client_follows_each_test_and_then_returns_to_its_own_mesh(url):
    client = sync.Mesh.connect()
    enqueue = client.enqueue
    enqueue("work", id="before")
    for test in ("first", "second"):
        with _isolated_environment(url), sync.Mesh.connect() as fixture:
            enqueue("work", id=test)
            assert ids(fixture) == ids(client) == [test]
    enqueue("work", id="after")
    assert ids(client) == ["after", "before"]
    client.close()


def test_a_client_that_one_test_has_cached_follows_the_next_test(url):
    with _isolated_environment(url):
        cached = sync.Mesh.connect()
        cached.enqueue("work", id="first")
    with _isolated_environment(url), sync.Mesh.connect() as fixture:
        cached.enqueue("work", id="second")
        assert ids(fixture) == ["second"]
    cached.close()


def test_a_client_that_is_open_or_has_a_url_or_a_namespace_stays(url, namespace):
    clients = [sync.Mesh.connect().open(), sync.Mesh.connect(url), sync.Mesh.connect(namespace=namespace)]
    with _isolated_environment(url), sync.Mesh.connect() as fixture:
        for client in clients:
            client.enqueue("work")
        assert (len(ids(fixture)), len(ids(clients[0]))) == (0, 3)
    for client in clients:
        client.close()


async def test_an_async_client_that_a_lifespan_opens_follows_each_test(url, namespace):
    client = Mesh.connect()
    for test in ("first", "second"):
        with _isolated_environment(url):
            async with Mesh.connect() as fixture, client:
                await client.enqueue("work", id=test)
                assert [record.id for record in await fixture.tasks()] == [test]
    async with client:
        assert (client.namespace, list(await client.tasks())) == (namespace, [])
