"""Names the capabilities through which a role answers collections and votes. A role is an agent's name."""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha1
from typing import Literal

#: The decorator that declares the handler.
Verb = Literal["on", "votes"]

#: Leaves room for the suffix of the tasks' IDs.
MAX_VOTE_ID_CHARS = 120

#: The gateways of all releases hide this prefix, so a wildcard never exposes a message handler.
_ROLE_CAPABILITY = re.compile(r"streammesh\.(.+?)\.(on|votes)\.(.*)")


def role_capability(role: str, verb: Verb, subject: str) -> str:
    """Return the capability of a role for a message type or vote topic. Queued tasks depend on the result."""
    name = f"streammesh.{role}.{verb}.{subject}"
    valid = name.lower().replace(":", "-")
    return name if name == valid[:128] else f"{valid[:119]}.{sha1(name.encode()).hexdigest()[:8]}"


def is_role_capability(name: str) -> bool:
    return _ROLE_CAPABILITY.match(name) is not None


def role_parts(name: str) -> tuple[str, ...]:
    """Return the role, verb and subject in a capability's name, or () if it is not a role's."""
    return found.groups() if (found := _ROLE_CAPABILITY.match(name)) else ()


def without_roles(capabilities: Iterable[str]) -> tuple[str, ...]:
    """Return the capabilities that a program has declared as such."""
    return tuple(name for name in capabilities if not is_role_capability(name))


def is_about(name: str, verb: Verb, subject: str) -> bool:
    """Return whether ``name`` is any role's capability for this message type or vote topic."""
    return name == role_capability(name.removeprefix("streammesh.").partition(f".{verb}.")[0], verb, subject)
