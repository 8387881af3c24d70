"""Voting and scatter-gather requests among agents."""
