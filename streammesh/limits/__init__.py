"""Concurrency limits, rate limits, fairness and per-key ordering."""
