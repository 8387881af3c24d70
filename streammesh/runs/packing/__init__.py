"""Shrinks the journals of runs that succeeded over an hour ago."""
