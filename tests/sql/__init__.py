"""Tests of streammesh.sql."""
