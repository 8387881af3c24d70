"""Read-only views of a mesh. Corrupt values are reported as unreadable instead of raising."""
