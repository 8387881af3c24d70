"""Inspects the functions that users declare: signatures, checks, and typed references for callers."""
