"""Tests of `streammesh.serialization`."""
