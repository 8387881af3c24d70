"""Sends a sync client's `enqueue` from the calling thread, which is much faster than crossing to the loop thread.

Only tasks without options take this path, and only on a single server with the default durability and no tracing. The
task has a generated ID, so after any failure the loop thread can send it again, with the usual retries and errors.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.declarations.declared import given
from streammesh.serialization import codec
from streammesh.sync.portal import Portal
from streammesh.tasks.handle import Task
from streammesh.wire.task_options import ENQUEUE_OPTIONS


def enqueue_from_thread(
    portal: Portal, mesh: Mesh, capability: Any, args: tuple[Any, ...], fields: dict[str, Any]
) -> Task[Any]:
    """Do the same as `streammesh.Mesh.enqueue`, and block until the task is stored."""
    if not portal.can_run_script():
        return portal.wait(partial(mesh.enqueue, capability, *args, **fields))
    if not isinstance(capability, str):
        call = given("capability", capability, args, fields, ENQUEUE_OPTIONS)
        return enqueue_from_thread(portal, mesh, call.name, (call.payload,), dict(call.options))._built_by(call.built)
    task = None
    if len(args) <= 1 and ENQUEUE_OPTIONS.isdisjoint(fields):
        payload = codec.either(args[0] if args else None, fields)
        task = mesh.queue.enqueue_blocking(capability, payload, portal.run_script)
    return task or portal.wait(partial(mesh.enqueue, capability, *args, **fields))
