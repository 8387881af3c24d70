"""Sends heartbeats, detects dead agents and takes over their work."""
