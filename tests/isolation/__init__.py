"""Tests of process isolation: a handler can fail only its own task, and the error names the cause."""
