"""The commands, which `streammesh.cli.main` imports on demand."""
