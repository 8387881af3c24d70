"""Tests of `streammesh.handlers`."""
