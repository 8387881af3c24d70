"""Checks that programs and data from every release keep working."""
