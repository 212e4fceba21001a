//! Tests of standbys. The tests cover which processes a standby follows, when it joins, and how its
//! status is shown.

use super::*;

fn following_report(step: Option<u64>, reached: &[u64], unreachable_peer: Option<u64>) -> Report {
    let unreachable_peer = unreachable_peer.map(|process| v1::UnreachablePeer {
        process,
        reason: "no response".to_owned(),
    });
    Report::Following(v1::Following {
        step,
        reached: reached.to_vec(),
        unreachable_peers: unreachable_peer.into_iter().collect(),
        bytes_taken: 12,
        bytes_total: 48,
    })
}

fn find_follow_directive(messages: Vec<ToWorker>) -> Option<v1::Follow> {
    let mut directives = directives(messages).into_iter();
    directives.find_map(|directive| match directive {
        Directive::Follow(follow) => Some(follow),
        _ => None,
    })
}

fn process_ids(endpoints: &[v1::ReplicationEndpoint]) -> Vec<u64> {
    endpoints.iter().map(|endpoint| endpoint.process).collect()
}

#[test]
fn standby_joins_once_it_has_caught_up_and_can_reach_every_rank() {
    let (mut harness, [(a, rank_a), (b, _)]) = start_running_job();
    harness.step(&rank_a, 1);
    let c = harness.hello("c", 1, Vec::new());
    harness.advance(50, &[a, b, c]);
    let messages = harness.take_sent(c);
    let standby = messages.iter().find_map(|message| match message {
        ToWorker::Assignment(assignment) => Some(assignment.key()),
        _ => None,
    });
    let standby = standby.unwrap();
    let directive = find_follow_directive(messages).unwrap();
    assert_eq!(
        (process_ids(&directive.ranks), directive.others),
        (vec![1, 2], vec![])
    );
    assert_eq!(directive.ranks[1].address, fake_replication_address(2));
    harness.report_ready(c, &standby);
    harness.report(c, &standby, following_report(None, &[1], Some(2)));
    let view = harness.coordinator.view().job_view(JOB).unwrap().standbys;
    let status = (view[0].state.as_str(), view[0].reason.as_str());
    assert_eq!(status, ("takes the state", "cannot reach b: no response"));
    assert_eq!((view[0].bytes_taken, view[0].bytes_total), (12, 48));
    // The standby is following, but must not join because one rank could not connect to it.
    harness.report(c, &standby, following_report(Some(1), &[1], Some(2)));
    harness.advance(50, &[a, b, c]);
    let is_pause = |directive: &Directive| matches!(directive, Directive::Pause(_));
    assert!(!directives(harness.take_sent(a)).iter().any(is_pause));
    // A later standby is instructed to connect to the earlier one.
    let d = harness.hello("d", 1, Vec::new());
    harness.advance(50, &[a, b, c, d]);
    let directive = find_follow_directive(harness.take_sent(d)).unwrap();
    assert_eq!(
        (
            process_ids(&directive.ranks),
            process_ids(&directive.others)
        ),
        (vec![1, 2], vec![3])
    );
    harness.report(c, &standby, following_report(Some(1), &[1, 2], None));
    let [Directive::Pause(pause)] = &directives(harness.take_sent(a))[..] else {
        panic!("expected a directive to pause after the current step")
    };
    assert_eq!(pause.reason, "c is ready to join");
    let view = harness.coordinator.view().job_view(JOB).unwrap().standbys;
    assert_eq!(
        (view[0].state.as_str(), view[0].reason.as_str()),
        ("follows", "")
    );
}

#[test]
fn new_leader_resends_follow_directives_and_relearns_standby_progress() {
    let (mut harness, [(a, rank_a), (b, rank_b)]) = start_running_job();
    harness.step(&rank_a, 1);
    let c = harness.hello("c", 1, Vec::new());
    harness.advance(50, &[a, b, c]);
    let standby = harness.take_assignment(c).unwrap().key();
    harness.report_ready(c, &standby);
    harness = harness.restart();
    let running_rank = |key: &v1::RankKey| v1::RunningRank {
        key: Some(key.clone()),
        pid: fake_pid(key),
        address: fake_address(key),
        replication_address: fake_replication_address(key.process),
        ready_generation: None,
    };
    let a = harness.hello("a", 1, vec![running_rank(&rank_a)]);
    let b = harness.hello("b", 1, vec![running_rank(&rank_b)]);
    let c = harness.hello("c", 1, vec![running_rank(&standby)]);
    harness.advance(50, &[a, b, c]);
    let directive = find_follow_directive(harness.take_sent(c)).unwrap();
    assert_eq!(process_ids(&directive.ranks), [1, 2]);
    harness.report(c, &standby, following_report(Some(1), &[1, 2], None));
    let is_pause = |directive: &Directive| matches!(directive, Directive::Pause(_));
    assert!(directives(harness.take_sent(a)).iter().any(is_pause));
}
