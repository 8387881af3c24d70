"""Copies the arguments of local steps, so that a step cannot change the state of its workflow."""
