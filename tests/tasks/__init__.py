"""Tests of tasks through the client API."""
