"""How a work-horse recognizes its agent's orders: by a shared secret that is never written to the server."""

from __future__ import annotations

import hmac
from hashlib import sha256


def proof_of(secret: str, job: str, order: str) -> str:
    """The signature of an order for a job; only the agent and its workers can compute it."""
    return hmac.new(secret.encode(), f"{job}\n{order}".encode(), sha256).hexdigest()
