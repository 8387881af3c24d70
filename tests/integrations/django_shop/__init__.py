"""A Django application for the tests of the task backend."""
