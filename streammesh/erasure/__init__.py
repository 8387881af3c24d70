"""Deletes runs and tasks early: every copy of a customer's data (`erasure`), or finished work (`pruning`)."""
