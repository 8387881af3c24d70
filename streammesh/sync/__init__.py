"""A blocking client for scripts and synchronous web applications, such as Django and Flask.

    with Mesh.connect("redis://localhost:6379") as mesh:
        task = mesh.enqueue("summarize", text="…", id="doc-17")
        print(task.result(timeout=30))

Each call runs the async `streammesh.Mesh` on a background event loop, so the options, guarantees and errors are the
same. One client can be shared between threads. Interrupting a call with Ctrl-C also cancels it on the background loop.
Work that a handler starts in a thread or worker process inherits the handler's headers and flow.

In a coroutine, use the async client, because these calls block the event loop. In an async handler, they raise
`ConfigError` immediately. Elsewhere on an agent's event loop, they raise `ConfigError` after blocking for 3 seconds.
"""

from streammesh.sync.handles import DeadLetters, Inbox, RunHandle, Schedule, Subscription, Task
from streammesh.sync.mesh import Mesh

__all__ = ["DeadLetters", "Inbox", "Mesh", "RunHandle", "Schedule", "Subscription", "Task"]
