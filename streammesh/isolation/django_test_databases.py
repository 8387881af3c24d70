"""Points the worker processes of a Django test at the test's databases. Their own settings name the real ones."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from functools import partial
from typing import Any

from streammesh.text.printable import logger

#: Set by the testing tools, to the result of `describe_databases`.
test_databases: ContextVar[Mapping[str, Any] | None] = ContextVar("streammesh_test_databases", default=None)

_ADDRESS = ("NAME", "HOST", "PORT", "USER", "PASSWORD")

_log = logger("streammesh.worker")


def describe_databases() -> dict[str, Any]:
    """Return each database's address, and whether other processes see its rows. Call this on the test's thread."""
    from django.db import connections

    uncommitted = {item.alias for item in connections.all(initialized_only=True) if item.in_atomic_block}
    return {
        alias: {
            "address": {name: str(database[name] or "") for name in _ADDRESS},
            "hidden": alias in uncommitted or "mode=memory" in str(database["NAME"]),
        }
        for alias, database in connections.settings.items()
    }


def use_databases(described: Mapping[str, Any]) -> None:
    """Apply the result of `describe_databases` in a worker that has imported its handler."""
    from django.core.exceptions import ImproperlyConfigured
    from django.db import connections
    from django.db.backends.signals import connection_created

    try:
        databases = connections.settings
    except ImproperlyConfigured:
        # The handler does not use Django.
        return
    connections.close_all()
    for alias in described.keys() & databases.keys():
        databases[alias].update(described[alias]["address"])
    connection_created.connect(partial(_warn_if_hidden, described), weak=False, dispatch_uid=__name__)


def _warn_if_hidden(described: Mapping[str, Any], connection: Any, **_: Any) -> None:
    if described.get(connection.alias, {}).get("hidden"):
        _log.warning(
            "a worker process cannot see the test's rows in the database %r; to run the handler in the test's "
            "process, pass isolation=False to run_until_idle or working",
            connection.alias,
        )
