"""Decides whether a storage belongs to this mesh, and whether this Redis may archive to it and delete from it.

Redis and the storage's marker hold the same random identity. A copy of Redis holds it too, so the marker also names the
server process that owns the storage. Another server becomes the owner without a command in these cases:

- An agent or client that used the owner now reaches the other server with the same URL.
- The other server has the owner's port or socket on the owner's machine, or is embedded in the owner's directory.
- The other server has one of the owner's addresses or was its replica, and has filed a claim that the owner's agents
  did not reject. If they reject it, both servers are running, so the other server is a copy.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from enum import IntEnum

from streammesh.errors import MeshError, StorageUnavailable
from streammesh.store.lenient_replies import fields_of, number, whole
from streammesh.store.storage.external_storage import MARKER
from streammesh.store.storage.inventory import expects_objects, has_objects
from streammesh.store.storage.marker import Marker, RedisServer
from streammesh.store.storage.timeouts import TimedStorage
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys

CLAIM = "claim.txt"
#: How long the owner's agents have to reject a claim. They look every few seconds.
CLAIM_WAIT_S = 30.0
#: If the process that creates the marker crashes, another one does it after this many seconds.
CREATION_LOCK_S = 15.0


class StorageAccess(IntEnum):
    """Each level includes the lower ones."""

    READ = 0
    #: Also add large values. Their keys are unique, so they cannot replace anything.
    ADD = 1
    #: Also archive and delete.
    OWN = 2


class ClaimPending(StorageUnavailable):
    """This Redis becomes the owner shortly, unless it is a copy."""


class StorageOwnership:
    """The ownership of ``storage`` by the mesh in ``store``."""

    def __init__(self, storage: TimedStorage, store: Store, *, read_only: bool, embedded: bool) -> None:
        self._storage = storage
        self._store = store
        self._url = store.where
        self._read_only = read_only
        self._embedded = embedded
        self._keys = Keys(storage.namespace)
        self._adopt = command_line("storage adopt", mesh=storage.namespace)
        #: The server that owned the storage when this process last reached the owner.
        self._last_owner = ""

    async def check(self, need: StorageAccess, *, agent: bool = False) -> StorageAccess:
        """Return this process's access, which is at least ``need``, or raise StorageUnavailable with the cause.

        Only an ``agent`` teaches the marker its address. A client's address may be a tunnel that leads elsewhere later.
        """
        # The identity is written after the marker, so it must be read first.
        state = await self._state()
        marker, server = await self.marker(), await RedisServer.of(self._store, self._url)
        if marker is None:
            if "id" in state or self._storage.backend.marked:
                raise self._no_marker()
            await self._require_earlier_data()
            if need == StorageAccess.READ:
                return StorageAccess.READ
            await self._create(server)
            return await self.check(need, agent=agent)
        is_owner = marker.server in (server.id, self._last_owner) or marker.was_replaced_in_place_by(server)
        # An embedded server restarts with every program, and the name of a laptop or container may have changed.
        is_owner |= self._embedded and "id" in state and server.address in marker.addresses
        # The owner has no identity if Redis has lost its data.
        if marker.mesh not in (state.get("id", marker.mesh if is_owner else ""), state.get("adopting")):
            raise self._foreign(marker, moved=is_owner)
        if state.get("id") != marker.mesh and not self._read_only:
            await self.note("id", marker.mesh, keep="id" not in state)
        self._storage.backend.marked = True
        if not is_owner:
            # An agent with a known address may have filed a claim for the server that this client reaches.
            claimed = state.get("claim", "").rpartition(" ")[0] == server.id
            if "copy" in state or not (claimed or marker.may_have_been_replaced_by(server)):
                raise self._copy(marker)
            if need < StorageAccess.OWN:
                return StorageAccess.ADD
            await self._claim(marker, server, state)
        elif marker.server != server.id and need < StorageAccess.OWN:
            self._last_owner = marker.server
            return StorageAccess.ADD
        if (agent or marker.server != server.id) and marker.owned_by(server) != marker:
            await self._storage.put(MARKER, marker.owned_by(server).encode())
        self._last_owner = server.id
        if agent:
            await self._reject_claim(server, state)
        return StorageAccess.OWN

    async def marker(self) -> Marker | None:
        data = await self._storage.get(MARKER)
        try:
            return None if data is None else Marker.parse(data)
        except MeshError:
            raise self._storage.unavailable(
                f"the marker file {self._storage.folder}/{MARKER}, which identifies the mesh's storage, is damaged. "
                f"To replace the file, run `{self._adopt}`"
            ) from None

    async def is_in_use(self) -> bool:
        """Return whether the marker has this mesh's present identity."""
        return (marker := await self.marker()) is not None and marker.mesh == (await self._state()).get("id")

    async def require_marker(self) -> None:
        """Raise StorageUnavailable if the marker has disappeared. Unlike `check`, this never waits for Redis."""
        if self._storage.backend.marked and not await self._storage.exists(MARKER):
            raise self._no_marker()

    async def adopt(self) -> None:
        """Make this Redis the owner. The new identity locks out the storage's earlier location and owner."""
        marker = Marker.new(secrets.token_hex(16), await RedisServer.of(self._store, self._url))
        self._storage.backend.marked = False
        # If this process stops midway, the next check of the new marker completes the change.
        await self.note("adopting", marker.mesh)
        await self._storage.put(MARKER, marker.encode())
        await self.note("id", marker.mesh)
        await self._store.command("HDEL", self._keys.storage, "adopting", "claim", "copy")

    async def note(self, field: str, value: str, *, keep: bool = False) -> None:
        """Set a field of the storage's state in Redis, even if Redis is full. With ``keep``, an earlier value stays."""
        await self._store.run("storage_note", [self._keys.prefix()], [field, value, int(keep)])

    async def _state(self) -> dict[str, str]:
        return fields_of(await self._store.command("HGETALL", self._keys.storage))

    # -- the first marker

    async def _create(self, server: RedisServer) -> None:
        """Write the marker, or wait briefly for the process that does."""
        lock, token = self._keys.storage_lock, secrets.token_hex(16)
        if not await self._store.command("SET", lock, token, "NX", "PX", int(CREATION_LOCK_S * 1000)):
            await asyncio.sleep(0.2)
            return
        try:
            # An interrupted write can arrive after the next one, so all writes to one location use one identity.
            await self.note("seed", token, keep=True)
            if "id" not in (state := await self._state()) and await self.marker() is None:
                identity = hashlib.sha256(repr((state.get("seed", token), self._storage.where)).encode())
                marker = Marker.new(identity.hexdigest()[:32], server)
                await self._storage.put(MARKER, marker.encode())
                await self.note("id", marker.mesh, keep=True)
        finally:
            await self._store.command("DEL", lock, patient=False)

    async def _require_earlier_data(self) -> None:
        """Raise if release 0.3, which wrote no marker, has stored something that cannot be in this storage."""
        if await has_objects(self._storage):
            return
        keys = Keys(self._keys.namespace, whole(await self._store.command("HGET", self._keys.meta, "shards")) or 1)
        # Another process may have created the marker and stored something meanwhile.
        if await expects_objects(self._store, keys, self._storage.where) and await self.marker() is None:
            raise self._no_marker()

    def _no_marker(self) -> StorageUnavailable:
        return self._storage.unavailable(
            f"it lacks this mesh's marker file, {self._storage.folder}/{MARKER}. Either the volume is not mounted, or "
            "this is the wrong storage. Mount the volume, or correct STREAMMESH_STORAGE_URL. After a move or a "
            f"restore, run `{self._adopt}`"
        )

    def _foreign(self, marker: Marker, *, moved: bool) -> StorageUnavailable:
        if moved:
            return self._storage.unavailable(
                "this mesh has adopted another storage. Set STREAMMESH_STORAGE_URL to the storage that its agents use"
            )
        return self._storage.unavailable(
            f"it belongs to another mesh, which uses the Redis at {marker.addresses[-1]}. Give this mesh a separate "
            f"storage or prefix. If this mesh replaces that one, or has lost its Redis data, run `{self._adopt}`"
        )

    # -- a new owner

    async def _claim(self, marker: Marker, server: RedisServer, state: dict[str, str]) -> None:
        """Return once the claim of ``server`` has stood for `CLAIM_WAIT_S`. Raises StorageUnavailable until then."""
        seconds, microseconds = await self._store.command("TIME")
        now, claim = int(seconds) + int(microseconds) / 1e6, await self._storage.get(CLAIM)
        if claim == f"rejected {server.id}".encode():
            # Otherwise this copy would become the owner when the original next restarts.
            await self.note("copy", "1")
            raise self._copy(marker)
        claimant, _, since = state.get("claim", "").rpartition(" ")
        if claim != server.id.encode() or claimant != server.id or number(since) > now:
            await self._storage.put(CLAIM, server.id.encode())
            since = str(int(now))
            await self.note("claim", f"{server.id} {since}")
        if (left := number(since) + CLAIM_WAIT_S - now) > 0:
            raise ClaimPending(
                "Redis has restarted or failed over, so streammesh is checking that no other Redis server still uses "
                f"the storage {self._storage.where}. Archiving and deletion are paused during the check. Try again in "
                f"{left + 1:.0f} s"
            )

    async def _reject_claim(self, server: RedisServer, state: dict[str, str]) -> None:
        claim = await self._storage.get(CLAIM)
        if claim and claim != server.id.encode() and not claim.startswith(b"rejected "):
            await self._storage.put(CLAIM, b"rejected " + claim)
        if state.keys() & {"claim", "copy"}:
            await self._store.command("HDEL", self._keys.storage, "claim", "copy")

    def _copy(self, marker: Marker) -> StorageUnavailable:
        return self._storage.unavailable(
            f"it belongs to another Redis server, at {marker.addresses[-1]}, and this Redis has a copy of that "
            f"server's data. Give the copy a separate storage. If Redis has only restarted, start an agent. If it has "
            f"moved, run `{self._adopt}`"
        )
