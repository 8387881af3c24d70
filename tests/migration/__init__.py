"""Tests of `streammesh migrate`."""
