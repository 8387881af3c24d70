"""The external storage in PostgreSQL or SQLite, with an index of the archive that applications can query."""
