"""The ids of the tasks and children that a run starts: the run's id, a mark, and the path of the step."""

from __future__ import annotations

import uuid

from streammesh.wire.names import check_id, known_id

#: The most characters of a task's or child's id.
LONGEST_TASK = 128


def child_id(run: str, path: str, life: str = "", generation: int = 0, longest: int = LONGEST_TASK) -> str:
    """The id of the task or child that the command at ``path`` of the run makes in this ``life`` and ``generation`` of
    it.
    """
    # Paths repeat in each life and generation of a run. Ids may not: the server would know the task already, and never
    # answer.
    if life:
        id = f"{run}~{life}.{generation}/{path}" if generation else f"{run}~{life}/{path}"
    else:
        # Random ids, and journals that were written before runs had lives.
        id = f"{run}:g{generation}:{path}" if generation else f"{run}:{path}"
    if len(id) > longest:
        # The part that decides the shard is never cut (`check_run_id` leaves room for it).
        id = f"{run[: longest - 33]}{'~' if life else ':'}{uuid.uuid5(uuid.NAMESPACE_URL, id).hex}"
    return id


def named_child(run: str, id: str, life: str = "") -> str:
    """The id of the child that the run calls ``id`` itself. Raises InvalidName."""
    # A name with a colon has another mark: the child `y` of `o:x` is not the child `x:y` of `o`. A journal without a
    # life was written when both had the same mark.
    id = check_id(id, "id of the child")
    mark = "/" if ":" in id and life else ":"
    return known_id(f"{run}{mark}{id}", "id of the child")
