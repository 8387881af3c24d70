"""Renderers for tasks, runs and typed stubs."""
