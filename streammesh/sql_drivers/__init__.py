"""Adapts the database libraries to one interface, for the SQL outbox and for the database storage."""
