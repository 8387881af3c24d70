"""RQ integration: RQ functions as capabilities, handlers in RQ work-horses, and migration of RQ queues.

All data is exchanged as JSON. This package requires the `rq` extra.
"""
