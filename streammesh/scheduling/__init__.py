"""Schedules and timers: work that starts at a set time."""
