"""Serves the large values that a page shows only by size. A page's ``?download=<SHA-256>`` link selects one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from starlette.exceptions import HTTPException
from starlette.responses import Response

from streammesh.client.mesh import Mesh
from streammesh.inspection.large_value_sizes import fetched
from streammesh.serialization import codec
from streammesh.serialization.large_reference import LargeValue
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.shared_reads import SHARED
from streammesh.web.redaction import redacted


async def download(mesh: Mesh, sha256: str, shown: Iterable[Any]) -> Response:
    """Return the large value among ``shown`` that has this SHA-256 as a file. Secrets are hidden, as on the page."""
    large = next((value for value in shown if isinstance(value, LargeValue) and value["sha256"] == sha256), None)
    if large is None:
        raise HTTPException(404)
    # The pieces of a value must not stay in the cache that pages share.
    SHARED.set(None)
    return await json_file(await fetched(mesh.journal.values, large), f"value-{sha256[:12]}")


async def json_file(value: Any, name: str) -> Response:
    """Return a value as a file, with its secrets hidden."""
    # The placeholder for a secret can be longer than the secret.
    body = await in_own_thread(lambda: codec.encode(redacted(value), limit=2 * codec.MAX_VALUE_BYTES))
    disposition = f'attachment; filename="{name}.json"'
    return Response(body, media_type="application/json", headers={"content-disposition": disposition})
