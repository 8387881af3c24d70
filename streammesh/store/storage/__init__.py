"""Large values, and the external storage that holds them and the archive."""
