"""A release's open panels, whose roles are workflows, end as they did on that release."""

import pytest

from streammesh import Mesh
from tests.releases import panels_app
from tests.releases.stored_meshes import NAMESPACE, load, recordings, restore


@pytest.mark.every_case
@pytest.mark.parametrize("release", recordings("panels"))
async def test_open_panels_end_as_they_did_on_their_release(release, url):
    restore(release, url, folder="panels")
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        assert await panels_app.finish(mesh) == load("panels", release)["finished"]
