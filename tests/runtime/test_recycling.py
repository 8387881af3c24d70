"""A process learns once that it has reached a limit, on any system."""

from __future__ import annotations

from streammesh.runtime import recycling


def test_tasks_that_end_during_the_drain_do_not_report_the_limit_again():
    limits = recycling.Recycling(max_tasks=2)
    assert [limits.count_task() for _ in range(3)] == [False, True, False]


def test_memory_is_measured_in_bytes_without_proc(monkeypatch):
    def missing(*args):
        raise FileNotFoundError

    current = recycling.resident_bytes()
    monkeypatch.setattr(recycling, "open", missing, raising=False)
    assert current / 2 < recycling.resident_bytes() < current * 500
