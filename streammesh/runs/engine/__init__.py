"""The replay engine: runs one workflow coroutine against its journal, without Redis. Start reading at `execution`."""
