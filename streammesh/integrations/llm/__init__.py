"""The parts that the adapters for LLM frameworks share. Nothing here imports a framework."""
