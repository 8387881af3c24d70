"""Journals that releases recorded. See README.md."""
