"""A circuit breaker for one peer. Callers pass the time, in seconds on a monotonic clock."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field


@dataclass(slots=True)
class Breaker:
    """Allows all requests while closed, none while open, and a single probe after the cooldown.

    The breaker opens when it has at least ``least`` of the last ``window`` outcomes and half or more are failures. The
    cooldown starts at ``rest`` seconds and doubles after each failed probe, up to ``longest`` seconds.
    """

    window: int = 10
    least: int = 4
    rest: float = 5.0
    longest: float = 60.0
    _outcomes: deque[bool] = field(default_factory=deque)
    _open_until: float | None = None
    _cooldown_s: float = 0.0
    _probing: bool = False

    @property
    def state(self) -> str:
        """The state: closed, open, or half-open while a probe is in progress."""
        if self._open_until is None:
            return "closed"
        return "half-open" if self._probing else "open"

    def allows(self, now: float) -> bool:
        """Return whether a request may be sent now, without changing the state."""
        return self._open_until is None or (now >= self._open_until and not self._probing)

    def begin(self, now: float) -> None:
        """Record the start of a request. After the cooldown, this request is the probe."""
        if self._open_until is not None and now >= self._open_until:
            self._probing = True

    def succeeded(self) -> None:
        """Record an answer of any kind. An open breaker closes and discards its failures."""
        if self._open_until is not None:
            self._outcomes.clear()
            self._open_until, self._cooldown_s, self._probing = None, 0.0, False
        self._record(False)

    def failed(self, now: float) -> None:
        """Record an unanswered request."""
        if self._open_until is not None:
            # Ignore failures of requests that were sent before the breaker opened.
            if self._probing:
                self._open(now)
            return
        self._record(True)
        if len(self._outcomes) >= self.least and 2 * sum(self._outcomes) >= len(self._outcomes):
            self._open(now)

    def forget(self) -> None:
        """Record a cancelled request. It is neither a success nor a failure, and another probe may be sent."""
        self._probing = False

    def _record(self, failed: bool) -> None:
        self._outcomes.append(failed)
        if len(self._outcomes) > self.window:
            self._outcomes.popleft()

    def _open(self, now: float) -> None:
        self._cooldown_s = min(self.longest, 2 * self._cooldown_s or self.rest)
        self._open_until = now + self._cooldown_s
        self._probing = False
