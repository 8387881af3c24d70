"""Claims stream entries under a lease and settles their outcomes. Tasks, runs and messages share this code."""
