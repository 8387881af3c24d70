"""Calls to users' functions: their arguments, results and errors are handled here.

`task_control_exceptions` (Retry, Reject …), `declaration_checks` and `annotations`, `scalar_builders` and
`value_builders` (from JSON to annotated types), `signature`, `generic_results`, `declared` and `remote_functions`
(functions in place of names), `argument_copies`, `generator_context`, `guarded_call` (every call goes through it),
`give_way` (others work in between), and `protected_tasks` `user_forks` `forced_exit` `host_exit` `host_loop`
`loop_threads` for the tasks, forks and threads that they leave running.
"""
