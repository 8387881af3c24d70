"""Replays one workflow coroutine against its journal. It never talks to Redis; time and randomness are passed in."""
