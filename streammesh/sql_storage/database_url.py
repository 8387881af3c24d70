"""Parses the URL of a database storage. Errors never quote it, because it may contain a password."""

from __future__ import annotations

import re
from importlib import import_module
from typing import NamedTuple
from urllib.parse import urlsplit

from streammesh.errors import ConfigError
from streammesh.sql_drivers.driver import Driver

_SCHEMA = re.compile(r"(?<=[?&])schema=([^&]*)&?")
#: Psycopg and SQLite need no other name for their async form, and psycopg needs no SQLAlchemy.
_ALIAS = re.compile(r"^(postgresql|sqlite)\+(?:psycopg|psycopg_async|aiosqlite)(?=://)")
_FORMS = (
    "the storage URL must have the form postgresql://USER:PASSWORD@HOST:PORT/NAME?schema=NAME, or "
    "sqlite:////absolute/file with four slashes; percent-encode special characters in the password"
)


class DatabaseUrl(NamedTuple):
    """``where`` has no secrets, and is the same for every driver."""

    driver: Driver
    where: str
    schema: str | None


def parse_database_url(url: str) -> DatabaseUrl:
    """Raises ConfigError."""
    schema = found[1] if (found := _SCHEMA.search(url)) else None
    url = _ALIAS.sub(r"\1", _SCHEMA.sub("", url).rstrip("?&"))
    try:
        parts = urlsplit(url)
        is_file = not parts.netloc and re.match(r"/(/|[A-Za-z]:)", parts.path)
        if not (is_file if url.startswith("sqlite") else "@" not in parts.path + parts.query + parts.fragment):
            raise ValueError
        if schema is not None and not re.fullmatch(r"[\w-]{1,63}", schema, re.ASCII):
            raise ValueError
        library = "psycopg" if parts.scheme in ("postgres", "postgresql") else "sqlalchemy"
        driver: Driver = import_module(f"streammesh.sql_drivers.{library}").driver_at(url)
    except ImportError as error:
        package = "psycopg[binary]" if error.name == "psycopg" else error.name or "psycopg[binary]"
        raise ConfigError(f"this storage URL needs a database library: pip install '{package}'") from None
    except Exception:
        raise ConfigError(_FORMS) from None
    where = f"{driver.dialect}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    return DatabaseUrl(driver, f"{where}?schema={schema}" if schema else where, schema)
