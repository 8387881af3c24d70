"""Executes claimed tasks, one attempt at a time."""
