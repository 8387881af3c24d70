"""Tests of `streammesh.declarations`."""
