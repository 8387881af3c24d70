"""The format of everything that is written to the server; nothing here needs a server.

`duration_checks` `text_checks` `names` `hash_slots` `keys` `reserved_entry_fields` `event_types` `retention`
`durability` `task_statistics`, then `error_text` `printable` `pydantic_models` `codec` `option_checks` `times`
`limit_options` `deduplication`, then `lineage` (which work caused which) and `runaway_limits` (how far a flow may
reach).
"""
