"""Checks of the source tree: import layers, style rules, packaging and the completeness of reference lists."""
