"""Lets a change that takes several script calls finish, even if one of them is not confirmed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from streammesh.errors import Unconfirmed
from streammesh.store.link import Reply
from streammesh.store.store import Store
from streammesh.store.when_full import WhenFull
from streammesh.wire.durability import PRIMARY


class LongChange:
    """After a missed confirmation, later calls do not wait, and the end of the ``with`` block raises Unconfirmed."""

    def __init__(self, store: Store, *, confirmed: bool = True) -> None:
        self._store, self._level = store, None if confirmed else PRIMARY
        self._missed: Unconfirmed | None = None

    async def run(
        self, name: str, keys: Sequence[Any], args: Sequence[Any], when_full: WhenFull | None = None
    ) -> Reply:
        """Run a script like `Store.run`."""
        try:
            return await self._store.run(name, keys, args, durability=self._level, when_full=when_full)
        except Unconfirmed as error:
            self._missed, self._level = error, PRIMARY
            return error.written

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._missed is not None and kind is None:
            raise self._missed
