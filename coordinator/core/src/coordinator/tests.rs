//! Tests of a leader with two workers: its directives, its events, and the messages that each side
//! resends after a restart.
//!
//! A job runs as a series of worlds, numbered by generation. A failed rank is replaced by a
//! standby, a process that waits to join. The job's history id increases only if it rolls back to a
//! checkpoint or is submitted again.

mod audits;
mod batches;
mod checkpoint_health;
mod checkpoints;
mod clock;
mod devices;
mod drains;
mod exits;
mod harness;
mod host_failures;
mod idle_gpus;
mod job_list;
mod joining;
mod late_reports;
mod pacing;
mod recovery;
mod replica_groups;
mod retention;
mod settings_requests;
mod silence;
mod snapshots;
mod stalls;
mod standbys;
mod submissions;
mod worker_names;

use muster_cluster::access::Actor;
use muster_cluster::apply::Effect;
use muster_cluster::command::{Command, StampedCommand, StopReason};
use muster_cluster::ids::WorkerName;
use muster_proto::convert::{self, LogEntry};
use muster_proto::event::EventKind;
use muster_proto::v1;
use v1::from_worker::Message as FromWorker;
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_worker::Message as ToWorker;

use super::*;
use crate::links::Session;
use harness::{
    Harness, checkpoint_part, closed_report, fake_address, fake_pid, fake_replication_address,
    submission, submit,
};

const JOB: &str = "digits-mlp";

/// Starts a job on workers `a` and `b`, and returns the ranks of its first world.
fn start_running_job() -> (Harness, [(Session, v1::RankKey); 2]) {
    let mut harness = Harness::new();
    let a = harness.hello("a", 1, Vec::new());
    let b = harness.hello("b", 1, Vec::new());
    harness.request(1, submit());
    // The job can use four workers, so it waits briefly for more to join.
    harness.advance(3_000, &[a, b]);
    let ranks = start_world_on(&mut harness, [a, b]);
    (harness, ranks)
}

fn start_world_on(harness: &mut Harness, sessions: [Session; 2]) -> [(Session, v1::RankKey); 2] {
    let ranks = sessions.map(|session| (session, harness.take_assignment(session).unwrap().key()));
    for (session, key) in &ranks {
        harness.report_ready(*session, key);
    }
    ranks
}

fn cancel() -> Command {
    Command::Stop {
        job: JobName::new(JOB).unwrap(),
        reason: StopReason::Cancelled,
    }
}

fn done_report(step: u64, stopped: bool) -> Report {
    Report::Done(v1::Done {
        step,
        stopped,
        arena_hash: "arena".to_owned(),
        ..v1::Done::default()
    })
}

fn directives(messages: Vec<ToWorker>) -> Vec<Directive> {
    let directive = |message| match message {
        ToWorker::Directive(directive) => directive.directive,
        _ => None,
    };
    messages.into_iter().filter_map(directive).collect()
}

fn has_terminate_directive(messages: &[ToWorker]) -> bool {
    messages
        .iter()
        .any(|message| matches!(message, ToWorker::End(_)))
}

fn exit_message(key: &v1::RankKey, reason: &str) -> FromWorker {
    FromWorker::Exited(v1::RankExited {
        key: Some(key.clone()),
        reason: reason.to_owned(),
        ..v1::RankExited::default()
    })
}

/// Kills all ranks at once, and returns the assignments for the world that restarts from the last
/// checkpoint.
fn kill_all_ranks(
    harness: &mut Harness,
    ranks: &[(Session, v1::RankKey)],
) -> Vec<(Session, v1::Assignment)> {
    for (session, key) in ranks {
        harness.take_sent(*session);
        harness.send(*session, exit_message(key, "exit code 1"));
    }
    let sessions: Vec<Session> = ranks.iter().map(|(session, _)| *session).collect();
    harness.advance(3_000, &sessions);
    sessions
        .into_iter()
        .map(|session| (session, harness.take_assignment(session).unwrap()))
        .collect()
}

#[test]
fn job_runs_from_submission_until_its_ranks_exit() {
    let (mut harness, ranks) = start_running_job();
    let addresses: Vec<String> = ranks.iter().map(|(_, key)| fake_address(key)).collect();
    let peers = convert::peers(addresses.iter().map(String::as_str));
    for (session, _) in &ranks {
        assert_eq!(
            directives(harness.take_sent(*session)),
            [Directive::Peers(peers.clone())]
        );
    }
    harness.step(&ranks[0].1, 1);
    harness.step(&ranks[0].1, 2);
    harness.checkpoint(&ranks, 2);
    let retained_files = vec!["2.optimizer".to_owned(), "2.params".to_owned()];
    for (session, key) in &ranks {
        let sent = directives(harness.take_sent(*session));
        let [Directive::Committed(committed)] = &sent[..] else {
            panic!("{sent:?}");
        };
        assert_eq!((committed.step, &committed.keep), (2, &retained_files));
        // Only rank 0 writes the checkpoint's metadata file.
        let metadata = committed.metadata.as_ref();
        let metadata_step = metadata.and_then(|metadata| metadata.manifest.as_ref());
        let metadata_step = metadata_step.map(|manifest| manifest.step);
        assert_eq!(metadata_step, (key.rank == 0).then_some(2));
        harness.report(*session, key, done_report(2, false));
    }
    for (session, _) in &ranks {
        assert_eq!(
            directives(harness.take_sent(*session)),
            [Directive::Exit(v1::Exit {})]
        );
    }
    let kinds = [
        "submitted",
        "generation",
        "rank",
        "rank",
        "step",
        "step",
        "checkpoint",
        "finished",
    ];
    assert_eq!(harness.event_kinds(), kinds);
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!(
        (view.state.as_str(), view.step, view.total_steps),
        ("completed", 2, 1000)
    );
}

#[test]
fn failed_rank_is_replaced_in_the_same_history() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = &ranks;
    harness.step(rank_a, 1);
    harness.take_sent(*a);
    harness.take_sent(*b);
    harness.send(*b, exit_message(rank_b, "signal 9"));
    // The surviving rank is immediately asked to report its state, and a replacement is started.
    let [Directive::Close(_)] = &directives(harness.take_sent(*a))[..] else {
        panic!("expected a directive to close the world")
    };
    let messages = harness.take_sent(*b);
    let [ToWorker::Assignment(standby), follow] = &messages[..] else {
        panic!("{messages:?}")
    };
    assert_eq!((standby.generation, standby.process), (0, 3));
    let endpoint = |process| v1::ReplicationEndpoint {
        process,
        address: fake_replication_address(process),
    };
    let expected = v1::Follow {
        ranks: vec![endpoint(1), endpoint(2)],
        others: Vec::new(),
    };
    assert_eq!(
        directives(vec![follow.clone()]),
        [Directive::Follow(expected)]
    );
    harness.report(*a, rank_a, closed_report(Some(1), &[], "rank 1 is gone"));
    let reason = harness.coordinator.view().job_view(JOB).unwrap().reason;
    assert!(
        reason.contains("1 of 2 required ranks are available"),
        "{reason}"
    );
    harness.report_ready(*b, &standby.key());
    let next = [
        harness.take_assignment(*a).unwrap(),
        harness.take_assignment(*b).unwrap(),
    ];
    for (rank, (assignment, process)) in (0u32..).zip(next.iter().zip([1, 3])) {
        let actual = (
            assignment.generation,
            assignment.history,
            assignment.first_step,
        );
        assert_eq!(actual, (2, 1, 1), "the job resumes at the same step");
        assert_eq!((assignment.rank, assignment.process), (rank, process));
        assert!(assignment.source.is_none(), "no checkpoint is read");
        let recovery = assignment.recovery.as_ref().unwrap();
        assert!(recovery.parts[0].catch_up_from.is_empty());
        assert_eq!(
            recovery.parts[1].catch_up_from,
            [0],
            "the new rank receives the state from rank 0"
        );
        assert!(recovery.parts[1].needs_full_state);
    }
    let lost = harness.events.iter().find_map(|event| match &event.what {
        EventKind::Lost {
            rank,
            worker,
            reason,
            planned: false,
        } => Some((*rank, worker.clone(), reason.clone())),
        _ => None,
    });
    assert_eq!(lost, Some((1, "b".to_owned(), "signal 9".to_owned())));
    // A late report from the failed rank is counted and ignored.
    harness.report(*b, rank_b, done_report(2, false));
    assert_eq!(harness.coordinator.num_stale_reports(), 1);
    assert_eq!(harness.acks.len(), 1);
}

#[test]
fn records_from_the_previous_world_are_published_once() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = &ranks;
    harness.step(rank_a, 1);
    harness.send(*b, exit_message(rank_b, "signal 9"));
    harness.report(*a, rank_a, closed_report(Some(2), &[], "rank 1 is gone"));
    let standby = harness.take_assignment(*b).unwrap();
    harness.report_ready(*b, &standby.key());
    let next = harness.take_assignment(*a).unwrap().key();
    let kinds = harness.event_kinds();
    // Rank 0 sent the record of step 2 before the world closed, and then resends it.
    harness.step(rank_a, 2);
    harness.step(&next, 2);
    harness.step(&next, 3);
    assert_eq!(harness.event_kinds()[kinds.len()..], ["step", "step"]);
    assert_eq!(harness.acks.len(), 4);
}

#[test]
fn job_rolls_back_when_no_rank_has_the_training_state() {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    for (session, new) in kill_all_ranks(&mut harness, &ranks) {
        let old = ranks
            .iter()
            .find(|(old_session, _)| *old_session == session);
        let (_, old) = old.unwrap();
        assert_eq!(
            (new.generation, new.history, new.first_step),
            (old.generation + 1, old.history + 1, 0)
        );
        assert!(new.recovery.is_none() && new.process > 2);
    }
    // Late records and reports from the old world are ignored.
    let num_events = harness.events.len();
    harness.step(&ranks[0].1, 2);
    harness.report(ranks[0].0, &ranks[0].1, done_report(2, false));
    assert_eq!(harness.events.len(), num_events);
    assert_eq!(harness.coordinator.num_stale_reports(), 1);
    assert_eq!(
        harness.acks.len(),
        2,
        "a stale record is acknowledged so that the rank can drop it"
    );
}

#[test]
fn restarted_coordinator_keeps_the_running_world() {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    harness.checkpoint(&ranks, 1);
    let kinds = harness.event_kinds();
    let mut harness = harness.restart();
    assert_eq!(
        harness.event_kinds(),
        kinds,
        "replaying the log publishes no duplicate events"
    );
    let mut sessions = Vec::new();
    for (_, key) in &ranks {
        let running = v1::RunningRank {
            key: Some(key.clone()),
            pid: fake_pid(key),
            address: fake_address(key),
            replication_address: fake_replication_address(key.process),
            ready_generation: None,
        };
        let worker = if key.rank == 0 { "a" } else { "b" };
        sessions.push(harness.hello(worker, 1, vec![running]));
    }
    // An unacknowledged record is resent, followed by the next one.
    harness.step(&ranks[0].1, 1);
    harness.step(&ranks[0].1, 2);
    assert_eq!(harness.event_kinds()[kinds.len()..], ["step"]);
    assert_eq!(harness.acks.len(), 2);
    for session in sessions {
        let messages = harness.take_sent(session);
        assert!(
            messages
                .iter()
                .all(|message| !matches!(message, ToWorker::Assignment(_) | ToWorker::End(_)))
        );
        let directives = directives(messages);
        assert!(matches!(
            directives[..],
            [Directive::Committed(_), Directive::Peers(_)]
                | [Directive::Peers(_), Directive::Committed(_)]
        ));
    }
}

#[test]
fn directives_over_the_budget_are_sent_on_the_next_tick() {
    let (mut harness, sessions) = {
        let mut harness = Harness::new();
        let sessions = ["a", "b"].map(|worker| harness.hello(worker, 1, Vec::new()));
        (harness, sessions)
    };
    harness.request(1, submit());
    harness.advance(3_000, &sessions);
    let keys = sessions.map(|session| harness.take_assignment(session).unwrap().key());
    harness.coordinator.send_budget.num_messages = 1;
    for (session, key) in sessions.iter().zip(&keys) {
        harness.report_ready(*session, key);
    }
    let mut num_sent = || {
        let sent = sessions.map(|session| directives(harness.take_sent(session)).len());
        harness.advance(TICK_MS, &sessions);
        sent
    };
    assert_eq!(num_sent(), [1, 0]);
    assert_eq!(num_sent(), [0, 1]);
    assert_eq!(num_sent(), [0, 0]);
}

#[test]
fn ranks_that_disagree_on_their_state_fail_the_job() {
    let (mut harness, ranks) = start_running_job();
    for ((session, key), params_hash) in ranks.iter().zip(["this", "that"]) {
        let part = checkpoint_part(
            1,
            if key.rank == 0 { "params" } else { "optimizer" },
            params_hash,
        );
        harness.report(*session, key, Report::CheckpointPart(part));
    }
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!(view.state, "failed");
    assert!(view.reason.contains("disagree"), "{}", view.reason);
    assert!(has_terminate_directive(&harness.take_sent(ranks[0].0)));
}

#[test]
fn stopped_job_resumes_when_resubmitted() {
    let (mut harness, ranks) = start_running_job();
    let stop = Command::Stop {
        job: JobName::new(JOB).unwrap(),
        reason: StopReason::Interrupted,
    };
    harness.request(2, stop);
    let reason = v1::StopReason::Interrupted.into();
    for (session, _) in &ranks {
        assert!(
            directives(harness.take_sent(*session))
                .contains(&Directive::Stop(v1::StopDirective { reason }))
        );
    }
    harness.checkpoint(&ranks, 5);
    for (session, key) in &ranks {
        harness.report(*session, key, done_report(5, true));
    }
    assert_eq!(
        harness.coordinator.view().job_view(JOB).unwrap().state,
        "interrupted"
    );
    let reply = harness.request(3, submit());
    let Reply::Applied {
        response: Ok(Effect::Queued { from, .. }),
        ..
    } = reply
    else {
        panic!("{reply:?}")
    };
    assert_eq!(from.0, 5);
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(harness.take_assignment(ranks[0].0).unwrap().first_step, 5);
}

#[test]
fn retried_request_gets_the_original_response() {
    let mut harness = Harness::new();
    let first = harness.request(1, submit());
    assert_eq!(harness.request(1, submit()), first);
    let num_submitted = harness
        .event_kinds()
        .iter()
        .filter(|kind| *kind == "submitted")
        .count();
    assert_eq!(num_submitted, 1);
}

#[test]
fn request_retried_before_its_response_publishes_one_event() {
    let mut harness = Harness::new();
    let stop = Command::Stop {
        job: JobName::new(JOB).unwrap(),
        reason: StopReason::Cancelled,
    };
    for (request, command) in [(1, submit()), (2, stop)] {
        let duplicates = [(); 2].map(|()| Input::Request {
            actor: None,
            reply_to: ReplyTo(9),
            request: Some([request; 16]),
            command: command.clone(),
        });
        harness.inputs(duplicates);
        let replies = std::mem::take(&mut harness.replies);
        assert!(
            replies.len() == 2 && replies[0] == replies[1],
            "{replies:?}"
        );
    }
    assert_eq!(harness.event_kinds(), ["submitted", "finished"]);
}

#[test]
fn new_leader_completes_a_recovery_in_progress() {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    let mut harness = harness.restart();
    let mut sessions = Vec::new();
    for ((_, key), worker) in ranks.iter().zip(["a", "b"]) {
        let running = v1::RunningRank {
            key: Some(key.clone()),
            pid: fake_pid(key),
            address: fake_address(key),
            replication_address: fake_replication_address(key.process),
            ready_generation: None,
        };
        sessions.push(harness.hello(worker, 1, vec![running]));
    }
    // The workers resend the rank reports that the previous leader had received.
    harness.report(
        sessions[0],
        &ranks[0].1,
        closed_report(Some(1), &[1], "lost rank 1"),
    );
    assert!(
        directives(harness.take_sent(sessions[1]))
            .iter()
            .any(|directive| matches!(directive, Directive::Close(_))),
        "the other rank is ordered to close"
    );
    harness.report(
        sessions[1],
        &ranks[1].1,
        closed_report(Some(0), &[], "rank 0 closed"),
    );
    for session in sessions {
        let messages = harness.take_sent(session);
        let assigned = messages.iter().find_map(|message| match message {
            ToWorker::Assignment(assignment) => Some(assignment),
            _ => None,
        });
        let assigned = assigned.unwrap();
        assert_eq!((assigned.generation, assigned.first_step), (2, 1));
        let lagging = &assigned.recovery.as_ref().unwrap().parts[1];
        assert_eq!(
            (&lagging.catch_up_from[..], lagging.needs_full_state),
            (&[0][..], false)
        );
        assert!(matches!(
            directives(messages)[..],
            [.., Directive::Peers(_)]
        ));
    }
}
