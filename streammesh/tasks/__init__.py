"""The client side of tasks: enqueueing, results, streaming, cancellation and dead letters."""
