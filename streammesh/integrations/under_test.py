"""Tells adapters whether the testing tools have started the current worker."""

from __future__ import annotations

from contextvars import ContextVar

#: The worker's workflows, steps and tasks inherit the value.
in_test_worker: ContextVar[bool] = ContextVar("streammesh_in_test_worker", default=False)
