"""Sends a sync client's `enqueue` from the calling thread, which is much faster than crossing to the loop thread.

Only tasks with simple options take this path, and only on a single server with the default durability and no tracing.
The task has an ID, so after any failure the loop thread can send it again, with the usual retries and errors.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.declarations.declared import given, options_or_fields
from streammesh.errors import MeshError
from streammesh.serialization import codec
from streammesh.sync.portal import Portal
from streammesh.tasks.handle import Task
from streammesh.tasks.queue import BLOCKING_OPTIONS
from streammesh.wire.task_options import ENQUEUE_KEYWORDS, ENQUEUE_OPTIONS, take_options

_OTHER_OPTIONS = ENQUEUE_OPTIONS - BLOCKING_OPTIONS


def enqueue_from_thread(
    portal: Portal, mesh: Mesh, capability: Any, args: tuple[Any, ...], fields: dict[str, Any]
) -> Task[Any]:
    """Do the same as `streammesh.Mesh.enqueue`, and block until the task is stored."""
    if not portal.can_run_script():
        return portal.wait(partial(mesh.enqueue, capability, *args, **fields))
    if not isinstance(capability, str):
        call = given("capability", capability, args, fields, ENQUEUE_OPTIONS)
        return enqueue_from_thread(portal, mesh, call.name, (call.payload,), dict(call.options))._built_by(call.built)
    if len(args) > 1 or not _OTHER_OPTIONS.isdisjoint(fields):
        return portal.wait(partial(mesh.enqueue, capability, *args, **fields))
    payload = args[0] if args else None
    options = {} if BLOCKING_OPTIONS.isdisjoint(fields) else take_options(fields, ENQUEUE_KEYWORDS, payload)
    if options:
        mesh._check_keywords(options.get("keywords", ""), "capability", capability)
    try:
        return mesh.queue.enqueue_blocking(capability, codec.either(payload, fields), options, portal)
    except MeshError:
        # Entering the context manager before the call would slow every enqueue.
        with options_or_fields(options, payload):
            raise
