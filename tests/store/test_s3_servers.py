"""S3 servers that lack calls or stop answering, and `AWS_*` variables that are meant for another service."""

from __future__ import annotations

import asyncio
import os

import pytest

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.errors import StorageUnavailable
from streammesh.store.storage import timeouts as storage_timeouts
from streammesh.store.storage.timeouts import TimedStorage
from tests.support.eventually import eventually
from tests.support.external_storage import KEY
from tests.support.fake_s3 import serve_fake_s3

other_s3 = pytest.fixture(serve_fake_s3)


@pytest.fixture(autouse=True)
def _no_aws_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") and name != "AWS_CA_BUNDLE"]:
        monkeypatch.delenv(name)


async def test_objects_are_deleted_on_an_s3_server_that_lacks_bulk_delete(fake_s3, url, namespace):
    async with Mesh.connect(url, namespace=namespace, storage=fake_s3.url) as mesh:
        await mesh.store.external.put("values/a", b"a")
        await mesh.store.external.delete("values/a")
    assert list(fake_s3.objects) == [f"prefix/{namespace}/mesh.json"]


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
async def test_endpoint_and_keys_in_the_url_override_the_aws_environment_variables(
    fake_s3, other_s3, monkeypatch, variable
):
    monkeypatch.setenv(variable, f"http://{other_s3.address}")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "for-another-service")
    await open_storage(fake_s3.url, "shop").put("a", b"a")
    ((_, _, headers),) = fake_s3.requests
    assert f"Credential={KEY}/" in headers["Authorization"]
    assert "for-another-service" not in str(headers)
    assert other_s3.requests == []


async def test_url_without_endpoint_and_keys_uses_the_aws_environment_variables(fake_s3, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{fake_s3.address}")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "from-the-environment")
    await open_storage("s3://bucket/prefix?region=us-east-1", "shop").put("a", b"a")
    ((_, _, headers),) = fake_s3.requests
    assert headers["x-amz-security-token"] == "from-the-environment"


@pytest.fixture
def impatient(fake_s3, monkeypatch):
    monkeypatch.setattr(storage_timeouts, "MIN_TIMEOUT_S", 0.0)
    return TimedStorage(open_storage(fake_s3.url, "shop"), 1.0)


async def test_every_call_times_out_if_the_s3_server_does_not_respond(fake_s3, impatient):
    fake_s3.answering.clear()
    calls = impatient.put("a", b"a"), impatient.get("a"), impatient.delete("a"), anext(impatient.list("runs"))
    for error in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(error, StorageUnavailable)
        assert "did not answer within 1 s" in str(error)


async def test_slow_upload_does_not_time_out_while_the_server_answers_health_checks(fake_s3, impatient):
    fake_s3.uploading.clear()
    upload = asyncio.create_task(impatient.put("a", b"a"))
    # The storage is checked four times per timeout.
    await eventually(lambda: len(fake_s3.requests) > 7 or upload.done())
    fake_s3.uploading.set()
    await upload
    assert fake_s3.objects == {"prefix/shop/a": b"a"}
