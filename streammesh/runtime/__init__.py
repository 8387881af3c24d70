"""Calls user code and controls the process around it: errors, timeouts, threads, forks and exit."""
