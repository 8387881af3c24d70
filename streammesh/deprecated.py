"""Names from earlier releases, which are never removed. The public ones emit a DeprecationWarning."""

from __future__ import annotations

import warnings
from importlib import import_module
from operator import attrgetter
from typing import Any, TypeVar

T = TypeVar("T")

#: Old import path -> current import path.
RENAMED = {
    "streammesh.Call": "streammesh.CallForBids",
    "streammesh.PeerInfo": "streammesh.AgentInfo",
    "streammesh.Record": "streammesh.TaskRecord",
    "streammesh.State": "streammesh.TaskState",
    "streammesh.errors.Defer": "streammesh.Defer",
    "streammesh.errors.Refuse": "streammesh.Refuse",
    "streammesh.errors.Reject": "streammesh.Reject",
    "streammesh.errors.Retry": "streammesh.Retry",
    "streammesh.movable.MeshClock": "streammesh.testing.MeshClock",
}
#: Earlier name -> current name. `Mesh.store` is internal, but programs written for earlier releases may use it.
_RENAMED_IN_STORE = {
    "about": "server_info",
    "ahead": "clock_offset_ms",
    "genuine": "is_real_server",
    "home": "process_guard",
    "judge": "check_servers",
    "lacking": "record_forbidden",
    "meaning": "translate",
    "named": "server_name",
    "over": "closed_event",
    "switched": "failover_event",
}


def renamed_attribute(module: str, name: str) -> Any:
    """Return the object that ``module.name`` used to be, or raise AttributeError. Call it from `__getattr__`."""
    current = RENAMED.get(f"{module}.{name}")
    if current is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    warnings.warn(f"{module}.{name} is deprecated; use {current}", DeprecationWarning, stacklevel=3)
    home, _, attribute = current.rpartition(".")
    return getattr(import_module(home), attribute)


def renamed_argument(old: str, old_value: T | None, new: str, new_value: T | None) -> T | None:
    """Return the value of an argument that has two names. Raises TypeError if the caller passed both."""
    if old_value is None:
        return new_value
    if new_value is not None:
        raise TypeError(f"{old}= is the former name of {new}=; pass only {new}=")
    warnings.warn(f"{old}= is deprecated; use {new}=", DeprecationWarning, stacklevel=3)
    return old_value


def with_former_store_names(store: type[T]) -> type[T]:
    """Add the earlier attribute names to the class `Store`."""
    for earlier, current in _RENAMED_IN_STORE.items():
        setattr(store, earlier, property(attrgetter(current)))
    return store
