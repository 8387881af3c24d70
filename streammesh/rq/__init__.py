"""RQ beside the mesh: its functions as capabilities, and its work-horses for handlers that leak, block or crash.

    done           RQ's workers call it at the end of a job; it is all that they need of streammesh
    bridge         a task becomes one job; a callback reports its outcome, or a regular check where no callback can come
    worker_pool    private RQ workers of one agent, for isolation="rq"
    work           the program of such a worker
    job_authentication  signs the agent's orders, so that the workers recognize them
    queues         reads queues, moves their jobs into the mesh, reads cron files

Everything on the wire is JSON. Install with `pip install '/path/to/streammesh[rq]'`.
"""
