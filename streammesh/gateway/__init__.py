"""Serves the capabilities and workflows of a mesh to outside callers."""
