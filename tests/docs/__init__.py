"""Tests that run the documentation as it is written."""
