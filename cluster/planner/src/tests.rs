//! Tests of the planner: scenarios in `testdata`, and properties of arbitrary event sequences
//! in [`properties`]. `UPDATE_EXPECT=1 cargo test -p muster-planner` regenerates the scenarios'
//! expected output.

mod outputs;
mod properties;
mod ranks;
mod scenario;
mod start_failures;

use expect_test::expect_file;

macro_rules! scenarios {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            let text = include_str!(concat!("../testdata/", stringify!($name), ".txt"));
            expect_file![concat!("../testdata/", stringify!($name), ".txt")]
                .assert_eq(&scenario::run_scenario(text));
        }
    )*};
}

scenarios! {
    gang_placement
    first_come_first_served
    queueing_with_running_jobs
    queueing_across_devices
    queueing_across_classes
    addresses
    single_user_workers
    gpus
    gpus_wait
    gpus_auto
    gpus_by_index
    gpu_worker_fails
    gpu_faults
    gpus_for_programs_only
    gpus_shared_by_jobs
    waiting_reasons
    demand
    demand_under_caps
    numerics_class
    devices_are_not_overcommitted
    worker_leaves
    killed_while_computing
    killed_while_reducing
    killed_while_updating
    killed_while_writing
    killed_after_its_last_frame
    reduced_gradient_is_lost
    two_killed_at_once
    second_failure_during_recovery
    failure_during_a_join
    wrong_results
    silence
    silent_machine
    cut_off_from_the_leader
    daemon_restarts
    late_leader
    new_leader
    leader_fails_between_close_and_world
    leader_fails_during_recovery
    hanging_rank
    busy_rank
    dead_link
    slow_update
    frozen_rank
    bad_worker
    machine_cannot_run_the_job
    daemon_restarts_during_a_failure
    bad_link
    isolated_machine
    isolated_machine_below_min
    isolated_machine_with_sharded_state
    contiguous_shards
    device_state_source
    recoveries_without_progress
    all_ranks_gone
    abandoned_state
    restart_from_checkpoint
    damaged_checkpoint
    worlds_without_progress
    below_min
    joining
    spares
    split_network
    following
    following_below_min
    failures_faster_than_catch_up
    failing_start
    drain
    drain_of_the_only_rank
    drain_with_one_shard
    rolling_upgrade
    other_hardware
    sharded_state
    failure_while_gathering_parameters
    segments_are_lost
    second_failure_while_segments_move
    drain_with_sharded_state
    scaling
    balance
    balance_unchanged
    evaluated
    inconsistent_reports
    not_finite
    poison
    poison_single_rank
    programs
    script_ranks
    script_failures
    per_node
    per_node_preempts
    past_the_budget
    program_rank_order
    random_failures_at_one_step
    stop
    stop_during_recovery
    submit_again
    priority_shrinks
    priority_suspends
    priority_scripts
    quotas
    caps
    fair_share
    backfill
    dependencies
    holds_and_arrays
    selectors
    locality
    admission
    raised_minimum
    larger_than_the_quota
    reclaim_needs_room_in_the_quota
    backfill_within_a_quota
    silence_and_priorities
    grace_period
    groups_placement
    groups_lose_a_member
    groups_merge
    lone_group
    group_restarts
    group_without_shadows
    elastic_group
    excluded_groups
    groups_drain
    groups_in_the_queue
    groups_fair_share
    requests
    requests_do_not_starve
    requests_preempt
    requests_and_standbys
    gpus_per_process
    gpus_per_process_shrink
    single_machine
    single_machine_preempts
}
