"""Erases the runs and tasks that a filter selects, with every copy of their data. See `erasure.Erasure`."""
