"""The errors of the call layer. Their texts are safe to send to callers."""

from __future__ import annotations


class CallError(Exception):
    """An operation failed. ``status`` is the HTTP status."""

    status = 400


class BadRequest(CallError):
    """An HTTP request is rejected before it reaches the call layer. ``token_error`` is an error code of RFC 6750."""

    def __init__(self, status: int, detail: str, token_error: str = "") -> None:
        super().__init__(detail)
        self.status, self.token_error = status, token_error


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
