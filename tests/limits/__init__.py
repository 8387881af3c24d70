"""Limits: rates, concurrency, fair shares, strict order."""
