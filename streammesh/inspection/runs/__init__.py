"""Views of runs: lists, histories, explanations and statistics."""
