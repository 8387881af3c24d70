"""Signing of messages between an agent and its work-horses, with a secret that is never stored in Redis."""

from __future__ import annotations

import hmac
from hashlib import sha256


def proof_of(secret: str, job: str, order: str) -> str:
    """Return the HMAC that binds a message to a job."""
    return hmac.new(secret.encode(), f"{job}\n{order}".encode(), sha256).hexdigest()
