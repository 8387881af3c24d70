"""Tests of the scripts in streammesh/lua on real servers, covering valid and invalid state transitions."""
