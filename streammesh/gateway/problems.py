"""The errors of the call layer. Their texts are safe to send to callers."""

from __future__ import annotations


class CallError(Exception):
    """An operation failed. ``status`` is the HTTP status."""

    status = 400


class UnknownName(CallError):
    """The name does not exist, or is not exposed to this caller."""

    status = 404


class UnknownCall(CallError):
    """The call does not exist, has expired or belongs to another caller."""

    status = 404

    def __init__(self) -> None:
        super().__init__("you have no call with this ID; it may have expired")


class InvalidInput(CallError):
    """A payload, answer or parameter failed validation."""

    status = 422


class KeyConflict(CallError):
    """The idempotency key was already used for a different request."""

    status = 409


class NotAsked(CallError):
    """The call does not wait for this input."""

    status = 409


class OverQuota(CallError):
    """The caller has too many open calls or streams."""

    status = 429


class Unavailable(CallError):
    """Redis is unavailable or rejected the operation."""

    status = 503
