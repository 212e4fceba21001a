//! Tests of rewinds, forks and the checkpoints that a job keeps for them.

use super::*;
use crate::state::Branch;

const THIRD: JobId = JobId([3; 16]);

impl Cluster {
    /// Returns a cluster whose job has stopped with checkpoints of steps 100 and 200.
    fn stopped() -> Self {
        let mut cluster = Self::with_checkpoint();
        cluster.commit(200);
        cluster.cancel();
        cluster
    }

    fn branch(&mut self, name: &str, settings: &[&str], branch: Branch) -> CommandResult {
        self.apply(submit_with(name, settings, |it| {
            it.new_id = Some(THIRD);
            it.branch = Some(Box::new(branch));
        }))
    }

    fn steps(&self) -> Vec<u64> {
        self.job().manifests.iter().map(|it| it.step.0).collect()
    }
}

fn rewind(step: u64) -> Branch {
    Branch {
        parent: None,
        step: Step(step),
        from_step: Step(step / 100 * 100),
        history: History(1),
    }
}

#[test]
fn abandoned_checkpoint_is_neither_adopted_nor_resumed() {
    for (step, from_step) in [(150, 100), (50, 0)] {
        let mut cluster = Cluster::stopped();
        cluster.branch("a", ALICE, rewind(step)).unwrap();
        assert!(cluster.adopt(found(ALICE, FIRST, 200)).is_err());
        cluster.cancel();
        assert_eq!(
            cluster.submit(ALICE, SECOND, Some(found(ALICE, FIRST, 200))),
            from_step
        );
        assert_eq!(cluster.job().ids.unwrap().folder, FolderId::from(THIRD));
    }
}

#[test]
fn undone_fresh_start_does_not_return_to_the_abandoned_folder() {
    let mut cluster = Cluster::stopped();
    cluster.branch("a", ALICE, rewind(100)).unwrap();
    cluster.start_over(ALICE);
    cluster.cancel();
    assert_eq!(cluster.submit(ALICE, SECOND, None), 100);
    assert_ne!(cluster.job().ids.unwrap().folder, FolderId::from(FIRST));
}

#[test]
fn refused_branch_changes_nothing() {
    let fork = Branch {
        parent: Some(job("a")),
        ..rewind(0)
    };
    let stale = Branch {
        history: History(7),
        ..rewind(100)
    };
    for (name, user, branch, expected) in [
        ("a", "user=bob", rewind(100), "another user"),
        ("b", "user=bob", fork.clone(), "another user"),
        ("a", "user=alice", fork, "already exists"),
        ("b", "user=alice", rewind(100), "no job named"),
        ("a", "user=alice", rewind(300), "same checkpoints"),
        ("a", "user=alice", stale, "has run again"),
    ] {
        let mut cluster = Cluster::stopped();
        let before = format!("{:?}", cluster.0.jobs);
        let refusal = cluster.branch(name, &[user], branch).unwrap_err();
        assert!(refusal.to_string().contains(expected), "{refusal}");
        assert_eq!(format!("{:?}", cluster.0.jobs), before);
    }
    let open = Cluster::with_checkpoint().branch("a", ALICE, rewind(100));
    assert!(open.unwrap_err().to_string().contains("has not ended"));
}

#[test]
fn job_keeps_the_start_of_a_rewind_and_one_checkpoint_per_period() {
    let mut cluster = Cluster::stopped();
    cluster.branch("a", ALICE, rewind(100)).unwrap();
    let state = std::sync::Arc::make_mut(cluster.0.jobs.get_mut(&job("a")).unwrap());
    state.spec.checkpoint.keep_every = Some(1000);
    cluster.cancel();
    cluster.submit(ALICE, SECOND, None);
    for step in [500, 1000, 1500, 2003, 2500, 2600, 2700] {
        cluster.commit(step);
    }
    assert_eq!(cluster.steps(), [100, 1000, 2003, 2600, 2700]);
}
