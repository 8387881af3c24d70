"""Tests of what works on Windows."""
