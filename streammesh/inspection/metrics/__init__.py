"""Metrics, alerts and the work counts for autoscalers."""
