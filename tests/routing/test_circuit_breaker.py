"""The circuit breaker's closed, open and half-open states."""

from __future__ import annotations

from streammesh.routing.circuit_breaker import Breaker


def broken(at: float = 0.0) -> Breaker:
    breaker = Breaker()
    for _ in range(4):
        assert breaker.allows(at)
        breaker.begin(at)
        breaker.failed(at)
    return breaker


def test_breaker_opens_when_half_of_recent_requests_failed_but_not_before_four_requests() -> None:
    breaker = Breaker()
    for _ in range(3):
        breaker.failed(0)
    assert breaker.state == "closed"
    breaker.failed(0)
    assert breaker.state == "open"
    mixed = Breaker()
    for failed in (False, False, False, True, True):
        mixed.failed(0) if failed else mixed.succeeded()
    assert mixed.state == "closed"
    mixed.failed(0)
    assert mixed.state == "open"


def test_breaker_allows_one_probe_after_the_cooldown() -> None:
    breaker = broken()
    assert not breaker.allows(4.9)
    assert breaker.allows(5.0)
    breaker.begin(5.0)
    assert breaker.state == "half-open"
    assert not breaker.allows(5.0), "one is under way"
    breaker.succeeded()
    assert breaker.state == "closed"
    breaker.failed(6)
    assert breaker.state == "closed", "what was is forgotten"


def test_each_failed_probe_doubles_the_cooldown() -> None:
    breaker, now = broken(), 0.0
    for rest in (5.0, 10.0, 20.0, 40.0, 60.0, 60.0):
        assert not breaker.allows(now + rest - 0.1)
        now += rest
        assert breaker.allows(now)
        breaker.begin(now)
        breaker.failed(now)


def test_half_open_breaker_allows_another_probe_if_the_first_was_abandoned() -> None:
    breaker = broken()
    breaker.begin(5)
    breaker.forget()
    assert breaker.allows(5)


def test_failure_reported_while_the_breaker_is_open_does_not_extend_the_cooldown() -> None:
    breaker = broken()
    breaker.failed(1)
    assert breaker.allows(5)
