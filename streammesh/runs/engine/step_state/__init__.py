"""Journals the changes that library steps make to their ``state``, such as the dependencies of an LLM agent."""
