"""Keeps an application's SQL database and the mesh consistent: a transactional outbox and exactly-once transactions."""

from streammesh.sql.database import Database
from streammesh.sql.outbox import PendingMessage, TransactionalOutbox

__all__ = ["Database", "PendingMessage", "TransactionalOutbox"]
