"""Decides which arguments of a local step belong to its run, so that `runtime.argument_copies` copies only those."""
