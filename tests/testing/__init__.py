"""Tests of the pytest plugin and the testing utilities."""
