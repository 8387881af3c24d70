"""Tests of `streammesh.messaging`."""
