"""The same client for plain scripts: the async client runs every call, on a loop in a thread of its own.

    with Mesh.connect("redis://localhost:6379") as mesh:
        task = mesh.enqueue("summarize", text="…", id="doc-17")
        print(task.result(timeout=30))

Promises and errors are those of `streammesh.Mesh`: nothing is implemented here a second time. Many threads may use one
Mesh at once; a call that is interrupted (Ctrl-C) is cancelled on the loop as well. In a handler that runs in a thread,
tasks that are enqueued here inherit the correlation id. In a coroutine use the async client instead: these calls would
block its loop. In a handler they raise ConfigError; elsewhere on the loop of an agent, one that waits for 3 s does.
"""

from streammesh.sync.handles import DeadLetters, Inbox, RunHandle, Schedule, Subscription, Task
from streammesh.sync.mesh import Mesh

__all__ = ["DeadLetters", "Inbox", "Mesh", "RunHandle", "Schedule", "Subscription", "Task"]
