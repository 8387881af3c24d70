"""A mesh with a directory as its storage, two customers, and an agent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from streammesh import Mesh
from tests.erasure.shop import ADA, BOB, Customer, running, shop_agent


@pytest.fixture
async def mesh(url: str, namespace: str, directory_url: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=2, storage=directory_url) as mesh:
        yield mesh


@pytest.fixture
def ada(mesh: Mesh) -> Customer:
    return Customer(mesh, ADA)


@pytest.fixture
def bob(mesh: Mesh) -> Customer:
    return Customer(mesh, BOB)


@pytest.fixture
def gate() -> asyncio.Event:
    return asyncio.Event()


@pytest.fixture
async def served(mesh: Mesh, gate: asyncio.Event) -> AsyncIterator[Mesh]:
    """Runs the agent, and returns its client."""
    async with running(shop_agent(gate), mesh) as connection:
        yield connection


@pytest.fixture(autouse=True)
def _short_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streammesh.erasure.erasure.NOTICE_S", 0.2)
