"""Creates Redis ACL users with chosen permissions."""

from __future__ import annotations

import secrets

import redis

from streammesh.inspection.acl_roles import acl_rule


class Users:
    """``users("+@all", "-xack")`` creates a user and returns a URL with its credentials. Call `close` afterwards."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.client = redis.Redis.from_url(url)
        self._usernames: list[str] = []

    def __call__(self, *rules: str) -> str:
        """The URL of a new user."""
        name = f"u{secrets.token_hex(4)}"
        self.client.execute_command("ACL", "SETUSER", name, "on", ">pw", "~*", "&*", *rules)
        self._usernames.append(name)
        return self.url.replace("redis://", f"redis://{name}:pw@")

    def role(self, role: str, namespace: str) -> str:
        """Return the URL of a new user that has exactly the permissions of a role."""
        major, minor, *_ = map(int, str(self.client.info("server")["redis_version"]).split("."))
        return self(*acl_rule(role, namespace, (major, minor)).split())

    def change(self, url: str, *rules: str) -> None:
        self.client.execute_command("ACL", "SETUSER", url.partition("//")[2].partition(":")[0], *rules)

    def refused(self) -> list[str]:
        """Return the ACL log entries for everything that Redis denied these users."""
        found = []
        for flat in self.client.execute_command("ACL", "LOG", "128"):
            entry = flat if isinstance(flat, dict) else dict(zip(flat[::2], flat[1::2], strict=True))
            fields = {_text(name): _text(value) for name, value in entry.items()}
            if fields["username"] in self._usernames:
                found.append(f"{fields['reason']} {fields['object']} ({fields['context']})")
        return found

    def close(self) -> None:
        for name in self._usernames:
            self.client.execute_command("ACL", "DELUSER", name)
        self.client.close()


def _text(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)
