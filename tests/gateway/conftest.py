"""The `gateways` fixture, and a `url` that a test can point at the cluster."""

from contextlib import AsyncExitStack

import pytest

from tests.gateway.gateways import Gateways


@pytest.fixture
def url(request):
    found = request.getfixturevalue(
        "steady_cluster" if request.config.option.cluster else getattr(request, "param", "server")
    )
    yield found.scratch
    found.clear()


@pytest.fixture
async def gateways(mesh, serve, tmp_path, monkeypatch):
    monkeypatch.setenv("GATEWAY_TEST_RELEASE", str(tmp_path / "release"))
    async with AsyncExitStack() as stack:
        gateways = Gateways(mesh, serve, tmp_path, stack)
        yield gateways
        gateways.release()
