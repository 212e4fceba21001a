//! Tests of the reports and views of a job with replica groups.

use super::*;

/// Starts one group of two ranks, which is more than the job has shards.
fn start_group() -> (Harness, [(Session, v1::RankKey); 2]) {
    let mut harness = Harness::new();
    let sessions = ["a", "b"].map(|worker| harness.hello(worker, 1, Vec::new()));
    let mut submission = submission();
    submission.draft += "max = 2\n[train]\nlogical_shards = 1\n[program]\ngroup_size = 2\n";
    harness.request(1, Command::submit(submission));
    harness.advance(3_000, &sessions);
    let ranks = start_world_on(&mut harness, sessions);
    (harness, ranks)
}

#[test]
fn group_is_starting_until_it_is_reported_as_active() {
    let (mut harness, [(session, key), _]) = start_group();
    let members = |harness: &Harness| -> Vec<(u32, u32, bool)> {
        let ranks = harness.coordinator.view().job_view(JOB).unwrap().ranks;
        let groups = ranks.iter().filter_map(|rank| rank.group);
        groups
            .map(|it| (it.index, it.position, it.is_training))
            .collect()
    };
    assert_eq!(members(&harness), [(0, 0, false), (0, 1, false)]);
    let active = v1::ActiveGroups {
        groups: vec![0],
        excluded: Vec::new(),
    };
    harness.report(session, &key, Report::ActiveGroups(active));
    assert_eq!(members(&harness), [(0, 0, true), (0, 1, true)]);
}

#[test]
fn ranks_of_an_excluded_group_are_idle() {
    let (mut harness, [(session, key), _]) = start_group();
    let active = v1::ActiveGroups {
        groups: Vec::new(),
        excluded: vec![0],
    };
    harness.report(session, &key, Report::ActiveGroups(active));
    let ranks = harness.coordinator.view().job_view(JOB).unwrap().ranks;
    let states: Vec<&str> = ranks.iter().map(|rank| rank.state.as_str()).collect();
    assert_eq!(states, ["idle", "idle"]);
}

#[test]
fn only_replica_groups_commit_a_checkpoint_without_hashes() {
    for ((mut harness, ranks), expected) in [(start_group(), 1), (start_running_job(), 0)] {
        harness.step(&ranks[0].1, 1);
        for (session, key) in &ranks {
            let mut part = checkpoint_part(1, &format!("position.{:03}", key.rank), "");
            part.segment_digests.clear();
            harness.report(*session, key, Report::CheckpointPart(part));
        }
        let view = harness.coordinator.view().job_view(JOB).unwrap();
        assert_eq!(view.manifests.len(), expected);
    }
}
