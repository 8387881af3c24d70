"""The package version. It is in a separate module so that every layer can import it."""

VERSION = "0.9.0"
