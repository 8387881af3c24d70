"""The turns that runs take on a server that is short of memory. See `lua/memory_turns.lua`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from streammesh.store.headroom import HeadroomUse
from streammesh.store.store import Store

#: The number of turns falls from this to one as the headroom fills, so that the last of it serves a single run.
MAX_TURNS = 16
#: The shares of the headroom at which the number starts to fall, and at which it reaches one.
FALLS_FROM, FALLS_UNTIL = 0.5, 0.8


class Turns(NamedTuple):
    """The number of ``free`` turns, the ``granted`` runs, and the (stream, entry) pairs ``picked`` for the agent."""

    free: int
    granted: Sequence[str]
    picked: Sequence[tuple[str, str]]


async def take_turns(
    store: Store,
    prefix: str,
    me: str,
    usage: HeadroomUse,
    runs: Iterable[str],
    streams: Sequence[str] = (),
    most: int = 0,
) -> Turns:
    """Update the turns, and pick up to ``most`` entries of ``streams``. The script explains ``runs``."""
    left = min(1.0, max(0.0, (FALLS_UNTIL - usage.share) / (FALLS_UNTIL - FALLS_FROM)))
    args = [me, round(MAX_TURNS**left), most, *runs]
    free, granted, flat = await store.run("memory_turns", [prefix, *streams], args)
    return Turns(free, granted, list(zip(flat[::2], flat[1::2], strict=True)))
