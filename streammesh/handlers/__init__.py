"""Task handlers and what surrounds them: context, retries, batching, middleware and lifespans."""
