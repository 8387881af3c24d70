"""The parts of the engine that depend on CPython internals. Check them for each new Python version."""
