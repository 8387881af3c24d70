"""Tests of connections, permissions and the embedded server."""
