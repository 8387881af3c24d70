"""Serves the calls of a gateway over the A2A protocol."""
