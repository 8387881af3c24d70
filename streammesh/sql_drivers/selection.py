"""Finds the driver for an application's engine or connection."""

from __future__ import annotations

from importlib import import_module
from types import ModuleType

from streammesh.errors import ConfigError
from streammesh.sql_drivers.driver import Driver, Execute

_MODULES = {"sqlalchemy": "sqlalchemy", "psycopg": "psycopg", "psycopg_pool": "psycopg", "django": "django"}


def driver_for(source: object) -> Driver:
    """Return the driver for the first argument of `Database`. Raises ConfigError."""
    module = _module_for_url(source) if isinstance(source, str) else _module_for(source)
    driver: Driver | None = module.driver_for(source) if module else None
    if driver is None:
        raise ConfigError(
            f"Database() cannot use a {type(source).__name__}; pass a SQLAlchemy engine or sessionmaker, Django's "
            "connection, a psycopg pool or a PostgreSQL URL"
        )
    return driver


def execute_for(connection: object) -> Execute:
    """Return the function that runs statements on the argument of `Database.outbox`. Raises ConfigError."""
    module = _module_for(connection)
    if module is None or not module.is_connection(connection):
        got = "nothing" if connection is None else f"a {type(connection).__name__}"
        raise ConfigError(
            f"db.outbox() needs the SQLAlchemy session or connection, or the psycopg connection, of your transaction, "
            f"as in db.outbox(session); got {got}"
        )
    execute: Execute = module.execute
    return execute


def _module_for(value: object) -> ModuleType | None:
    for kind in type(value).__mro__:
        if name := _MODULES.get(kind.__module__.partition(".")[0]):
            return import_module(f"streammesh.sql_drivers.{name}")
    return None


def _module_for_url(url: str) -> ModuleType:
    if not url.startswith(("postgresql://", "postgres://")):
        raise ConfigError(
            "a URL for Database() must start with postgresql://; for SQLite or a SQLAlchemy URL, pass "
            "sqlalchemy.create_engine(url)"
        )
    try:
        return import_module("streammesh.sql_drivers.psycopg")
    except ImportError as error:
        raise ConfigError("Database() needs psycopg 3 for a URL: pip install 'psycopg[binary]'") from error
