"""Executes claimed runs, one activation at a time, and commits their journals."""
