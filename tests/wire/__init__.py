"""Tests of `streammesh.wire`: keys, values and strings as Redis stores them."""
