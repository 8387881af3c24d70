"""From a claimed entry to its settlement.

`claim` `slots` `task_counts` `settler` `streams` `shard_reader` `claimer`, then one executor for each kind of entry:
`task_executor` `run_executor` (with `run_activation` `run_committer`) `message_executor` (with `message_handlers`);
`refused_tasks` and `task_handover` hand work on, `local_steps` runs the functions that a run calls here.
`upkeep_counters` `server_clock` `maintenance_wakeup` `dead_letter_log` are shared by all; `suspects` `misfit_runs`
`fatal_step_recorder` `journal_memory_budget` keep a run from harming others.
"""
