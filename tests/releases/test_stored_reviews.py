"""A release's open graph, named vetoes and accepted changes end as they did on that release."""

import pytest

from streammesh import Mesh
from tests.releases.stored_meshes import NAMESPACE, load, recordings, restore


@pytest.mark.every_case
@pytest.mark.full
@pytest.mark.parametrize("release", recordings("reviews"))
async def test_open_reviews_end_as_they_did_on_their_release(release, url):
    from tests.releases import reviews_app

    restore(release, url, folder="reviews")
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        found = await reviews_app.finish(mesh)
    assert found == load("reviews", release)["finished"]
    assert found["called"] == ["draft Dear customer", "model 2", "refund", "translate Dear customer"]
    assert (found["vetoed"][:2], found["allowed"][0]) == (["deny", "veto rules"], "pay")
    assert [part.rpartition(" ")[0] for part in found["letter"]] == ["Hello"] * 2 + ["Dear customer"] * 4
