"""Tests of `streammesh.auctions`."""
