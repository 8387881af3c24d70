"""The pure replay: one coroutine against its journal. No server; time and random numbers come from the journal.

`effects` `journal_records` `code_location` `input_digest` `coroutine_drop` `thread_interrupt` `refused_calls`
`asyncio_tasks` `async_generators` `event_loop` `asyncio_waits` `named_objects` `object_owners` `run_fork` `winding_up`
`patches` `status` `ending` `resting_place` `unawaited_errors` `execution` `made_fields` `typed_journal_values`.
"""
