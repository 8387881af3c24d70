"""The agent: its public API, its process, and the parts that claim, run and settle work."""
