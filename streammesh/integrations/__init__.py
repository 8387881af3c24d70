"""Adapters for other frameworks. Each has one module and one extra, and uses only the public API of streammesh."""
