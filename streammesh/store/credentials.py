"""Short-lived credentials, such as IAM and Entra ID tokens, from a redis-py credential provider."""

from __future__ import annotations

import math
import pkgutil
import re
import threading
import time
from typing import Any, Protocol

from streammesh.errors import ConfigError, InvalidURL
from streammesh.text.printable import logger

#: Seconds after which an open connection checks whether the provider has a new token.
RECHECK = 60.0
#: Seconds that an open connection waits for the provider before it continues with its old token.
RECHECK_WAIT = 0.5

_log = logger("streammesh.store")


class CredentialProvider(Protocol):
    """The part of ``redis.credentials.CredentialProvider`` that streammesh calls."""

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """Return ``(password,)`` or ``(username, password)``."""
        ...


class ProviderFailed(ConnectionError):
    """The provider returned no credentials. The call is retried like any failed connection."""


class URLWithProvider(str):
    """A URL that carries a provider object to every client that this process creates from it."""

    provider: CredentialProvider


def with_provider(url: str, provider: CredentialProvider | None) -> str:
    """Attach ``provider`` to ``url``. Raises ConfigError for an object that is not a provider."""
    if provider is None:
        return url
    carrier = URLWithProvider(url)
    carrier.provider = _checked(provider, "credential_provider")
    return carrier


def without_option(url: str, name: str) -> tuple[str, str]:
    """Split a query option that redis-py does not know off ``url``. Returns the rest, and the option's value."""
    found = re.search(rf"[?&]{name}=([^&]*)", url)
    if found is None:
        return url, ""
    if found[0][0] == "?":
        url = url.replace(f"{found[0]}&", "?")
    return url.replace(found[0], "").rstrip("?"), found[1]


def credentials_for(url: str, username: str | None) -> Credentials | None:
    """Return the credentials of the provider that ``url`` carries or names, if any. Raises InvalidURL."""
    if isinstance(url, URLWithProvider):
        return Credentials(url.provider, username)
    name = without_option(url, "credential_provider")[1].replace("%3A", ":")
    if name and not re.fullmatch(r"[\w.]+:[\w.]+", name):
        raise InvalidURL("credential_provider in the URL must be MODULE:ATTRIBUTE, such as myapp.auth:provider")
    return Credentials(name, username) if name else None


def _checked(provider: Any, name: str) -> CredentialProvider:
    if isinstance(provider, type) or not callable(getattr(provider, "get_credentials", None)):
        raise ConfigError(
            f"{name} is of type {type(provider).__name__}; expected an instance of "
            "redis.credentials.CredentialProvider, or any object with a get_credentials() method"
        )
    checked: CredentialProvider = provider
    return checked


class Credentials:
    """The latest AUTH arguments from ``provider``, which is an object or its import name. Thread-safe.

    The provider runs in a separate thread, one call at a time, so a slow identity service blocks neither the event loop
    nor heartbeats. ``username`` is used if the provider returns only a password.
    """

    def __init__(self, provider: CredentialProvider | str, username: str | None) -> None:
        self._provider = provider
        self._username = username
        self._lock = threading.Lock()
        self._idle = threading.Event()
        self._idle.set()
        self._asked_at = -math.inf
        self._error: Exception | None = None
        self.latest: tuple[str, ...] = ()

    @property
    def stale(self) -> bool:
        """Whether it is time to ask the provider again."""
        return self._idle.is_set() and time.monotonic() - self._asked_at > RECHECK

    def fetch(self, timeout: float) -> tuple[str, ...]:
        """Ask the provider. If it fails or takes longer than ``timeout``, return the previous credentials.

        If there are none, raises ProviderFailed, or ConfigError for a provider that can never work.
        """
        with self._lock:
            if self._idle.is_set():
                self._idle.clear()
                self._asked_at = time.monotonic()
                threading.Thread(target=self._ask, name="streammesh credentials", daemon=True).start()
        self._idle.wait(max(0.0, self._asked_at + timeout - time.monotonic()) if self.latest else timeout)
        if self.latest:
            return self.latest
        if isinstance(self._error, ConfigError):
            raise self._error
        # Only the type: the message of an identity library may quote a secret.
        what = f"raised {type(self._error).__name__}" if self._error else f"did not return within {timeout:g} s"
        raise ProviderFailed(f"the credential provider {what}")

    def _ask(self) -> None:
        try:
            self.latest, self._error = self._call_provider(), None
        except Exception as error:
            if self.latest and self._error is None:
                _log.warning("the credential provider raised %s; using the previous token", type(error).__name__)
            self._error = error
        finally:
            self._idle.set()

    def _call_provider(self) -> tuple[str, ...]:
        if isinstance(name := self._provider, str):
            # Imported at first use, because the provider's module may be the one that creates the client.
            try:
                found = pkgutil.resolve_name(name)
            except (ImportError, AttributeError, ValueError) as error:
                raise ConfigError(
                    f"credential_provider={name} cannot be imported ({error}); install its module or set PYTHONPATH"
                ) from error
            provider = self._provider = _checked(found, f"credential_provider={name}")
        else:
            provider = name
        expected = "get_credentials() of the credential provider must return (password,) or (username, password)"
        try:
            auth: object = provider.get_credentials()
        except NotImplementedError:
            raise ConfigError(
                "the credential provider does not implement get_credentials(), and get_credentials_async() alone is "
                "not enough; add a get_credentials() method that returns (password,) or (username, password)"
            ) from None
        if not isinstance(auth, tuple | list) or len(auth) not in (1, 2) or not all(map(_is_text, auth)):
            raise ConfigError(f"{expected}, and each item must be a string")
        return (self._username, *auth) if len(auth) == 1 and self._username else tuple(auth)


def _is_text(value: object) -> bool:
    return isinstance(value, str | bytes)
