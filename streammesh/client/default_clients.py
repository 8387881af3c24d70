"""Tracks the clients that take their mesh from the environment, so that the pytest fixtures can redirect them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Protocol
from weakref import WeakKeyDictionary


class Client(Protocol):
    """An async or a sync client."""

    def _is_held_open(self) -> bool:
        """Return whether ``with`` or ``open()`` has opened the client, so that its owner relies on the connection."""

    def _drop_connection(self) -> None:
        """Close the connection that the client has opened by itself, if any."""


#: Each client that was created without a URL and a namespace -> the call that creates it again.
default_clients: WeakKeyDictionary[Client, Callable[[], Client]] = WeakKeyDictionary()


@contextmanager
def following_the_environment() -> Iterator[None]:
    """Within the block, make the existing default clients use the mesh that the environment names now."""
    with ExitStack() as stack:
        for client, connect in default_clients.copy().items():
            if not client._is_held_open():
                fresh = vars(connect())
                stack.callback(_restore, client, {name: vars(client)[name] for name in fresh})
                vars(client).update(fresh)
        yield


def _restore(client: Client, state: dict[str, object]) -> None:
    if not client._is_held_open():
        client._drop_connection()
        vars(client).update(state)
