"""Chooses the external storage for a URL."""

from __future__ import annotations

import re

from streammesh.errors import ConfigError
from streammesh.store.storage.external_storage import DirectoryStorage, ExternalStorage


def open_storage(url: object, namespace: str) -> ExternalStorage:
    """Return the storage of a mesh, without doing I/O. Raises ConfigError."""
    if isinstance(url, str) and url.startswith("file:///"):
        return DirectoryStorage(url, namespace)
    if isinstance(url, str) and re.match(r"(postgres|(postgresql|sqlite)(\+\w+)?)://", url):
        from streammesh.sql_storage.backend import SqlStorage

        return SqlStorage(url, namespace)
    if not isinstance(url, str) or not url.startswith("s3://"):
        raise ConfigError(
            "unsupported storage URL; the storage URL must be a string such as file:///absolute/directory, "
            "s3://bucket/prefix, postgresql://user@host/database or sqlite:////absolute/file"
        )
    try:
        from streammesh.store.storage.s3 import S3Storage
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"S3 storage needs {error.name}; install the s3 extra: pip install '/path/to/streammesh[s3]'"
        ) from None
    return S3Storage(url, namespace)
