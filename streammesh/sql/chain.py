"""The positions of one outbox in the shards of a mesh, and the links that move them. See `lua/lib/outbox_links.lua`."""

from __future__ import annotations

from streammesh.sql.messages import OutboxMessage
from streammesh.sql.sent_statements import MeshRows, Sent
from streammesh.wire.keys import Keys

#: A run may take this much longer to reach an at-most-once step than it did before the loss.
DOUBT_MARGIN_S = 3600


class Chain:
    """The state at the start of a batch, and the positions that the batch has used since.

    A position is the database's time in microseconds, and only increases. So no two histories of Redis share one.
    """

    def __init__(self, keys: Keys, id: str, now: int, newest: int, rows: MeshRows) -> None:
        self._keys, self.id, self.now, self.rows = keys, id, now, rows
        #: The newest position in the table, and the newest one that Redis knows to be committed there.
        self.newest, self.recorded = newest, 0
        shards = range(keys.shards)
        #: The values of the column ``shard``, as parameters. A mesh does not see the rows of another namespace.
        self.names = {f"s{shard}": f"{id} {keys.prefix(shard)}" for shard in shards}
        self.position_keys = [keys.outbox_position(id, shard) for shard in shards]
        #: By shard: the position of the newest kept row, the position in Redis, and the one after the newest link.
        self.expected: list[int] = []
        self.found: list[int] = []
        self.linked: list[int] = []
        self._last = now

    def start_at(self, expected: list[int], found: list[int]) -> None:
        self.expected, self.found, self.linked = expected, found, [*found]
        self._last = max(self.now, self.newest, *expected, *found)

    def link(self, shard: int) -> str:
        """Return the next link of a shard. Its position is then in ``linked``."""
        self._last += 1
        previous, self.linked[shard] = self.linked[shard], self._last
        return f"{self.position_keys[shard]} {previous} {self._last}"

    def link_message(self, message: OutboxMessage) -> tuple[str, Sent]:
        """Return the link with which to send ``message``, and what to keep if Redis accepts it."""
        shard = self._keys.shard_of(message.run or message.id)
        link = self.link(shard)
        if message.first_sent and message.run:
            doubt_s = max(0, self.now // 1_000_000 - message.first_sent) + DOUBT_MARGIN_S
            link += f" {doubt_s * 1000} {self._keys.outbox_resent(message.run)}"
        return link, Sent(shard, self._last, message.target, message.header_digests)

    def confirms(self, sent: Sent, earlier: Chain | None) -> bool:
        """Return whether Redis still has a row that was sent with the ``earlier`` chain."""
        if earlier is None or earlier.id != self.id:
            return False
        return sent.position <= self.found[sent.shard] <= earlier.linked[sent.shard]
