"""Handles requests, broadcasts and topic messages."""
