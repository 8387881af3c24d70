"""Handling of the messages, requests and broadcasts that an agent receives."""
