"""Tests of `streammesh.voting`."""
