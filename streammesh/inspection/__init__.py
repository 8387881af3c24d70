"""Read-only views of a mesh; values that cannot be read are shown as unreadable.

`overview` `task_statistics` `prometheus_text` `alert_rules` `list_filters` `task_listing` `task_explain`
`letter_groups` `run_listing` `run_history` `run_explain` `event_listing` `trace` `doctor` `acl_roles` `redis_cli_call`.
"""
