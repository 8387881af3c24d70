"""Tasks: their records, the queue, their results and dead letters.

`chosen_agent` `record` `results` `chunks` `changes` `dead_letters` `payload_batches` `handle` `queue`.
"""
