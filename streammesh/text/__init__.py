"""Text that people read or write: escaping, log records and user-supplied files."""
