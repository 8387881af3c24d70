"""Durable workflows: coroutines whose steps are journaled, so that any agent can resume them.

`run` is the API for workflow code, `handle` the API for clients, and `engine` replays journals.
"""
