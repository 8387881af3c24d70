"""Tests of the agent registry and failure detection."""
