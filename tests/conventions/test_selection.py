"""A renamed file or a new mark must not take tests out of a set or out of CI unnoticed."""

from tests.support.selection import SETS, TESTS

#: CI keeps these tests, whatever they cost.
PROTECTIONS = {
    "kill -9 with tasks": "chaos.test_smoke.test_no_task_is_lost_or_settled_twice_when_agents_and_redis_are_killed",
    "kill -9 with runs": "chaos.test_runs.test_every_run_ends_once_with_the_right_result_despite_faults",
    "a hung handler": "agent.test_ignored_cancellation.test_drain_requeues_a_task_that_ignores_cancellation",
    "a drain": "agent.test_joining_and_leaving.test_draining_agent_finishes_running_tasks_and_requeues_the_rest",
    "a Sentinel failover": "store.test_failovers.test_work_continues_after_a_sentinel_failover",
    "a Cluster failover": "chaos.test_smoke.test_cluster_failover_during_a_short_chaos_run_loses_no_task",
    "the outbox's lost writes": "sql.test_books.test_books_are_right_after_a_power_cut_a_failover_and_a_restore",
    "each release's mesh": "releases.test_stored_meshes.test_current_code_finishes_work_stored_by_each_release",
    "a rollout": "releases.test_rollout_and_rollback.test_work_from_each_phase_finishes_once_in_each_later_phase",
    "the README": "docs.test_pages.test_page_commands_produce_the_documented_output",
    "LLM adapters": "integrations.test_llm_kills.test_kill_after_every_step_changes_no_message_usage_state_or_effect",
    "the console in a browser": "web.test_chromium.test_pages_update_live_and_fit_a_phone_screen",
}


def test_every_path_in_a_set_exists():
    assert [name for names in SETS.values() for name in names if not (TESTS / name.lstrip("!")).exists()] == []


def test_ci_keeps_its_protections(suite):
    marks = suite.marks()
    assert [name for name, test in PROTECTIONS.items() if marks[f"tests.{test}"] & {"costly", "slow"}] == []
