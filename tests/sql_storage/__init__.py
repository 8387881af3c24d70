"""Tests of streammesh.sql_storage."""
