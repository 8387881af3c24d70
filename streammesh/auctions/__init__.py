"""Auctions, which assign a task to the agent with the best bid."""
