"""The keys of `streammesh.Encrypted`. They are read for each use, so a changed key file needs no restart."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from streammesh.errors import ConfigError
from streammesh.text.text_files import describe_read_error, read_text_file

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

VARIABLE, FILE_VARIABLE = "STREAMMESH_ENCRYPTION_KEYS", "STREAMMESH_ENCRYPTION_KEYS_FILE"
KEY_BYTES = 32
_GENERATE = "openssl rand -base64 32"


class MissingKey(ConfigError):
    """This process lacks a key, or cannot use its keys. No message contains one."""


def ciphers(needed: Iterable[str] = ()) -> Mapping[str, AESSIV]:
    """Return the ciphers by key ID, in order. Raises MissingKey unless there are some, and all that are ``needed``."""
    found = _parsed(*_configured())
    if missing := sorted({*needed} - found.keys()):
        raise MissingKey(
            f"this process lacks the encryption key {missing[0]}, and has {', '.join(found) or 'no key'}; add the key "
            f"to {VARIABLE} or {FILE_VARIABLE}"
        )
    if not found:
        raise MissingKey(
            f"this process has no encryption key; set {VARIABLE} or {FILE_VARIABLE}. To create a key, run: {_GENERATE}"
        )
    return found


def has_keys() -> bool:
    """Return whether this process was given keys, even if it cannot use them."""
    try:
        return _configured() != ("", VARIABLE)
    except MissingKey:
        return True


def usable_key_ids() -> frozenset[str]:
    try:
        return frozenset(ciphers())
    except MissingKey:
        return frozenset()


def _configured() -> tuple[str, str]:
    """Return the text of the keys, and where it is from."""
    text, path = os.environ.get(VARIABLE, ""), os.environ.get(FILE_VARIABLE)
    if not path:
        return text, VARIABLE
    if text:
        raise MissingKey(f"both {VARIABLE} and {FILE_VARIABLE} are set; put all keys in one of them")
    # The path is not shown, because it may be a key in the wrong variable.
    source = f"the file that {FILE_VARIABLE} names"
    try:
        return read_text_file(Path(path)), source
    except (OSError, UnicodeDecodeError) as error:
        problem = describe_read_error(error)
    raise MissingKey(f"{source} cannot be read: {problem}")


@lru_cache(4)
def _parsed(text: str, source: str) -> Mapping[str, AESSIV]:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    except ImportError:
        raise MissingKey("Encrypted needs cryptography: pip install '/path/to/streammesh[encryption]'") from None
    found = {}
    for number, word in enumerate(text.replace(",", " ").split(), 1):
        key = b""
        with suppress(ValueError):
            key = base64.b64decode(word.replace("-", "+").replace("_", "/").rstrip("=") + "=", validate=True)
        if len(key) != KEY_BYTES:
            raise MissingKey(
                f"key {number} in {source} is not {KEY_BYTES} bytes in base64; create it with: {_GENERATE}"
            )
        # Stored values depend on this derivation.
        derived = HKDF(SHA256(), 68, None, b"streammesh encrypted v1").derive(key)
        found[derived[64:].hex()] = AESSIV(derived[:64])
    return found
