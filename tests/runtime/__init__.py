"""Tests of `streammesh.runtime`."""
