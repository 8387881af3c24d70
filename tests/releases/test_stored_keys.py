"""Work that a release left open or failed gets the digests and idempotency keys of that release."""

import pytest

from streammesh import Mesh
from tests.releases import keys_app
from tests.releases.stored_meshes import NAMESPACE, load, recordings, restore


@pytest.mark.every_case
@pytest.mark.parametrize("release", recordings("keys"))
async def test_stored_work_keeps_its_digests_and_idempotency_keys(release, url):
    restore(release, url, folder="keys")
    expected = load("keys", release)["finished"]
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        found = await keys_app.finish(mesh)

    # Main may accept a payload that the release rejected, so it may have more commands.
    assert {name: (found.get(name), old) for name, old in expected.items() if found.get(name) != old} == {}
    assert len(expected) > 500
    assert [found[id] for id in keys_app.TURNS] == [1, 2, 3]
    charged = [tuple(charge.split()[:2]) for charge in found["charges"]]
    assert charged == sorted((id, "2") for id in (*keys_app.TASKS, *keys_app.FAILED))
