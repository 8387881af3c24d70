"""Helpers for testing your handlers and workflows. The pytest fixtures are documented in `plugin`."""

from streammesh.testing.clock import MeshClock
from streammesh.testing.leaks import leaked_keys
from streammesh.testing.replay import assert_replays
from streammesh.testing.until_idle import Report, run_until_idle, sync_working, working

__all__ = ["MeshClock", "Report", "assert_replays", "leaked_keys", "run_until_idle", "sync_working", "working"]
