//! Tests of the queue's rules that depend on the caller's role, and of its job file keys.

use std::path::Path;

use super::*;
use crate::access::{Actor, Role};
use crate::command::{JobUpdate, QueueCommand};
use crate::job::spec::{StopSpec, sections, top_level};
use crate::job::{JobDraft, JobSpec, Schema};
use crate::policy::Policy;
use crate::testing::submit;

fn apply_as(state: &mut ClusterState, role: Role, command: Command) -> Result<Effect, String> {
    let stamped = StampedCommand {
        actor: Some(Actor::new(role, "ann")),
        stamp_ms: 0,
        request: None,
        command,
    };
    state.apply(stamped).map_err(|refusal| refusal.to_string())
}

fn update(priority: Option<i32>, time_limit_ms: Option<u64>) -> Command {
    let update = JobUpdate {
        priority,
        time_limit_ms,
        is_held: None,
    };
    let job = job("j");
    Command::Queue(QueueCommand::Update { job, update })
}

#[test]
fn only_an_admin_raises_a_priority_or_the_limit_of_a_running_job() {
    let state = &mut ClusterState::default();
    let refusal = apply_as(
        state,
        Role::Submitter,
        submit("j", &["user=ann", "priority=1"]),
    );
    assert!(refusal.unwrap_err().contains("above the limit of 0"));
    apply_as(
        state,
        Role::Submitter,
        submit("j", &["user=ann", "time_limit=1s"]),
    )
    .unwrap();
    apply_as(state, Role::Admin, update(Some(9), None)).unwrap();
    apply_as(state, Role::Submitter, update(Some(5), Some(2_000))).unwrap();
    assert!(apply_as(state, Role::Submitter, update(Some(6), None)).is_err());

    let start = Command::StartWorld {
        job: job("j"),
        world: world(Some(&state.jobs[&job("j")]), 0, 0, 0),
        reason: String::new(),
        predecessor_progressed: false,
        suspect_shards: None,
        digests_variables: false,
    };
    apply(state, start).unwrap();
    for longer in [
        update(None, Some(3_000)),
        submit("j", &["user=ann", "time_limit=3s"]),
    ] {
        let refusal = apply_as(state, Role::Submitter, longer).unwrap_err();
        assert!(refusal.starts_with("only an admin"), "{refusal}");
    }
    apply_as(state, Role::Admin, update(None, Some(3_000))).unwrap();
    let queue = &state.jobs[&job("j")].spec.queue;
    assert_eq!((queue.priority, queue.time_limit_ms), (5, Some(3_000)));
}

#[test]
fn job_limit_counts_the_open_jobs_of_one_user() {
    let state = &mut ClusterState::default();
    let policy = Policy::parse("max_jobs_per_user = 2", "policy").unwrap();
    apply(state, submit("a", &["user=ann", "team=x"])).unwrap();
    apply(
        state,
        Command::Queue(QueueCommand::SetPolicy(Arc::new(policy))),
    )
    .unwrap();
    apply(state, submit("b", &["user=ann"])).unwrap();
    let is_accepted = |state: &ClusterState, name, user| {
        state.check_job_limit(None, &spec(name, &[user]), 0).is_ok()
    };
    assert!(!is_accepted(state, "c", "user=ann"));
    assert!(is_accepted(state, "b", "user=ann"));
    assert!(is_accepted(state, "c", "user=anna"));
    let job = job("a");
    let reason = StopReason::Cancelled;
    apply(state, Command::Stop { job, reason }).unwrap();
    assert!(is_accepted(state, "c", "user=ann"));
}

#[test]
fn resubmission_changes_the_priority_only_if_it_names_one() {
    let state = &mut ClusterState::default();
    for (settings, priority) in [(&["priority=10"][..], 10), (&[], 10), (&["priority=0"], 0)] {
        apply(state, submit("j", settings)).unwrap();
        assert_eq!(state.jobs[&job("j")].spec.queue.priority, priority);
    }
    assert!(resolve("queue.priority = 0").unwrap().queue.resets_priority);
}

#[test]
fn job_can_be_resubmitted_after_the_array_that_it_waited_for_is_removed() {
    let state = &mut ClusterState::default();
    let cancel = |state: &mut ClusterState, name| {
        let job = job(name);
        let reason = StopReason::Cancelled;
        apply(state, Command::Stop { job, reason }).unwrap();
    };
    let members = ["prep-0", "prep-1"];
    for name in members {
        apply(state, submit(name, &["array=prep"])).unwrap();
    }
    apply(
        state,
        submit("j", &["after_any=prep-0", "after_any=prep-1"]),
    )
    .unwrap();
    for name in members {
        assert!(apply(state, submit("j", &["after_any=prep"])).is_err());
        cancel(state, name);
        state.jobs.remove(&job(name));
    }
    let mut rerun = state.clone();
    apply(&mut rerun, submit("prep-0", &["array=prep"])).unwrap();
    assert!(apply(&mut rerun, submit("j", &["after_any=prep"])).is_err());
    for _ in 0..3 {
        assert!(apply(state, submit("j", &["after_any=pre"])).is_err());
        assert!(apply(state, submit("j", &["after=prep"])).is_err());
        apply(state, submit("j", &["after_any=prep"])).unwrap();
        cancel(state, "j");
    }
}

#[test]
fn user_introduces_a_limited_number_of_teams() {
    let state = &mut ClusterState::default();
    let mut submit_to = |name: &str, team: u32| {
        let result = apply(state, submit(name, &[&format!("team=t{team}")]));
        result.map(drop).map_err(|refusal| refusal.to_string())
    };
    (0..100).for_each(|team| submit_to(&format!("j{team}"), team).unwrap());
    assert!(submit_to("a", 100).unwrap_err().contains("100 team names"));
    submit_to("a", 7).unwrap();
    apply(state, submit("b", &["team=default"])).unwrap();
}

fn resolve(text: &str) -> Result<JobSpec, String> {
    let schema = Schema {
        sections: [top_level()].into_iter().chain(sections()).collect(),
    };
    let draft = JobDraft::parse(&schema, text, "job.toml", "j", &[]).unwrap();
    let resolved = draft.resolve(&schema, Path::new("/"));
    JobSpec::new(resolved, 8, StopSpec::Steps(1), String::new()).map_err(|error| error.to_string())
}

#[test]
fn queue_keys_are_parsed_and_do_not_reach_the_ranks() {
    let text = "[queue]\npriority = -3\ntime_limit = '1h'\nafter_any = ['a']\nlabels = ['k=v']";
    let parsed = resolve(text).unwrap();
    let expected = spec(
        "j",
        &["priority=-3", "time_limit=1h", "after_any=a", "label=k=v"],
    );
    assert_eq!(parsed.queue, expected.queue);
    assert_eq!(parsed.work, resolve("").unwrap().work);
}

#[test]
fn invalid_queue_keys_are_reported_with_their_lines() {
    let text = "[queue]\npriority = 1001\nteam = 'a b'\ntime_limit = '90'\nafter = ['a']\n\
                after_any = ['a']\nlabels = ['zone']\ngpu_model = 'H100'\narray_limit = 2";
    expect_test::expect![[r#"
        job.toml:2: queue.priority is "1001"; expected an integer from -1000 to 1000
        job.toml:3: queue.team is "a b"; expected 1 to 63 letters, digits, '-', '_' or '.', starting with a letter or digit
        job.toml:4: queue.time_limit is "90"; expected a duration of at most 100 years, such as "90s", "30m", "2h", "7d" or "1-12:00:00"
        job.toml:6: job a is listed with two conditions; keep one
        job.toml:7: queue.labels contains "zone"; expected KEY=VALUE, each 1 to 63 letters, digits, '-', '_', '.' or '/'
        job.toml:8: gpu_model requires GPUs; set workers.device = "cuda"
        job.toml:9: array_limit requires an array; use `muster submit --array 0-9%2`"#]].assert_eq(&resolve(text).unwrap_err());
}
