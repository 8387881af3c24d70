"""Selection of the agent that receives a request or a directed task."""
