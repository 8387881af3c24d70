"""Tests of read-only inspection: lists, metrics, `doctor` and ACL roles."""
