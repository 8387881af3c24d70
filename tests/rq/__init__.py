"""Tests of the RQ bridge, with real RQ workers."""
