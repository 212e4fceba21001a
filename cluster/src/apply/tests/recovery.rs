//! Tests of job ids, of whose checkpoints a job resumes from, and of adopting lost checkpoints.

mod branches;
mod program_settings;
mod removal;
mod revisions;

use crate::apply::{CommandResult, Effect};
use crate::command::{Command, RecoveryCommand, StampedCommand, StopReason};
use crate::ids::{FolderId, Generation, History, JobId, Step};
use crate::state::{ClusterState, FoundCheckpoints, Job, Manifest, Phase, Provenance};
use crate::testing::{job, manifest, spec, submit_with};

const FIRST: JobId = JobId([1; 16]);
const SECOND: JobId = JobId([2; 16]);
const ALICE: &[&str] = &["user=alice"];

#[derive(Default)]
struct Cluster(ClusterState);

impl Cluster {
    /// Returns a cluster whose job, of Alice, has committed step 100 and is queued.
    fn with_checkpoint() -> Self {
        let mut cluster = Self::default();
        cluster.submit(ALICE, FIRST, None);
        cluster.commit(100);
        cluster
    }

    fn apply(&mut self, command: Command) -> CommandResult {
        self.0.apply(StampedCommand {
            stamp_ms: 1_000,
            request: None,
            actor: None,
            command,
        })
    }

    fn job(&self) -> &Job {
        &self.0.jobs[&job("a")]
    }

    /// Submits the job, and returns the step at which it starts.
    fn submit(&mut self, settings: &[&str], id: JobId, found: Option<FoundCheckpoints>) -> u64 {
        let command = submit_with("a", settings, |submission| {
            submission.new_id = Some(id);
            submission.found = found.map(Box::new);
        });
        self.apply(command).unwrap();
        self.job().committed_step().0
    }

    fn start_over(&mut self, settings: &[&str]) {
        self.cancel();
        let command = submit_with("a", settings, |it| {
            it.new_id = Some(SECOND);
            it.fresh = true;
        });
        self.apply(command).unwrap();
    }

    fn cancel(&mut self) {
        let job = job("a");
        let reason = StopReason::Cancelled;
        self.apply(Command::Stop { job, reason }).unwrap();
    }

    fn commit(&mut self, step: u64) {
        self.commit_with(step, false);
    }

    fn commit_with(&mut self, step: u64, keeps_previous: bool) {
        let manifest = Manifest {
            folder: format!("/a-{}", self.job().ids.unwrap().folder),
            ..manifest(self.job().history, Generation(1), step)
        };
        let job = job("a");
        self.apply(Command::CommitManifest {
            job,
            manifest,
            keeps_previous,
        })
        .unwrap();
    }

    fn adopt(&mut self, found: FoundCheckpoints) -> CommandResult {
        self.apply(Command::Recovery(self.job().adoption_of(found)))
    }

    /// Returns a checkpoint of the job's current world, whose commit the log lacks.
    fn lost_checkpoint(&self, step: u64) -> FoundCheckpoints {
        let world = self.job().ledger.last().unwrap();
        let mut lost = found(ALICE, FIRST, step);
        lost.manifests[0].history = world.history;
        lost.manifests[0].generation = world.generation;
        lost.provenance.stamp_ms = world.stamp_ms;
        lost
    }
}

/// Returns a checkpoint of history 5 that the job `FIRST` wrote to the folder of `folder`.
fn found(settings: &[&str], folder: JobId, step: u64) -> FoundCheckpoints {
    let spec = spec("a", settings);
    FoundCheckpoints {
        settings: spec.table().settings(),
        manifests: vec![Manifest {
            folder: format!("/a-{}", FolderId::from(folder)),
            identity: spec.work.identity,
            ..manifest(History(5), Generation(9), step)
        }],
        provenance: Provenance {
            job_id: Some(FIRST),
            owner: spec.owner,
            stamp_ms: 2_000,
        },
    }
}

#[test]
fn new_job_resumes_from_another_users_checkpoint_only_if_it_names_the_folder() {
    for (writer, settings, expected) in [
        (ALICE, ALICE, 900),
        (ALICE, &["user=bob"], 0),
        (ALICE, &["user=bob", "checkpoint.folder=/"], 900),
        (&["user="], &["user=bob"], 900),
    ] {
        let mut cluster = Cluster::default();
        let found = found(writer, FIRST, 900);
        assert_eq!(
            cluster.submit(settings, SECOND, Some(found)),
            expected,
            "{settings:?}"
        );
        assert_eq!(cluster.job().ids, Some(SECOND.into()));
    }
}

#[test]
fn fresh_start_has_a_new_folder_and_retires_the_old_checkpoints_with_its_first_commit() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.start_over(ALICE);
    let ids = cluster.job().ids.unwrap();
    assert_eq!((ids.job, ids.folder), (FIRST, SECOND.into()));
    assert_eq!(cluster.job().replaced_checkpoints, []);
    cluster.commit(10);
    assert_eq!(cluster.job().replaced_checkpoints[0].step, Step(100));
}

#[test]
fn checkpoint_of_a_failure_does_not_replace_those_from_before_a_fresh_start() {
    let mut cluster = Cluster::with_checkpoint();
    let steps = |manifests: &[Manifest]| Vec::from_iter(manifests.iter().map(|it| it.step.0));
    cluster.start_over(ALICE);
    cluster.commit_with(3, true);
    assert_eq!(cluster.job().replaced_checkpoints, []);
    cluster.start_over(ALICE);
    assert_eq!(steps(&cluster.job().replaced_checkpoints), [3]);
    cluster.commit(10);
    assert_eq!(steps(&cluster.job().replaced_checkpoints), [3, 100]);
}

#[test]
fn fresh_start_that_commits_nothing_leaves_its_removals_to_the_next() {
    let mut cluster = Cluster::with_checkpoint();
    let steps = |manifests: &[Manifest]| Vec::from_iter(manifests.iter().map(|it| it.step.0));
    cluster.start_over(ALICE);
    cluster.commit_with(3, true);
    cluster.start_over(ALICE);
    cluster.start_over(ALICE);
    cluster.commit(10);
    assert_eq!(steps(&cluster.job().replaced_checkpoints), [3, 100]);
}

#[test]
fn abandoned_fresh_start_returns_to_the_old_folder() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.start_over(ALICE);
    cluster.cancel();
    assert_eq!(cluster.submit(ALICE, JobId([3; 16]), None), 100);
    assert_eq!(cluster.job().ids, Some(FIRST.into()));
}

#[test]
fn fresh_start_by_another_user_neither_resumes_nor_retires_the_old_checkpoints() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.start_over(&["user=bob"]);
    cluster.cancel();
    assert_eq!(cluster.submit(&["user=bob"], JobId([3; 16]), None), 0);
    cluster.commit(10);
    assert_eq!(cluster.job().replaced_checkpoints, []);
    assert_eq!(cluster.job().ids, Some(SECOND.into()));
}

#[test]
fn job_adopts_only_its_own_newer_checkpoints() {
    let mut cluster = Cluster::with_checkpoint();
    let mut foreign = found(ALICE, FIRST, 900);
    foreign.provenance.job_id = Some(SECOND);
    assert!(cluster.adopt(foreign).is_err());
    assert!(cluster.adopt(found(ALICE, FIRST, 100)).is_err());
    let adopted = cluster.adopt(found(ALICE, FIRST, 900));
    assert_eq!(adopted, Ok(Effect::Suspended { job: job("a") }));
    let job = cluster.job();
    assert_eq!((job.committed_step(), job.history), (Step(900), History(6)));
    assert!(
        job.queue
            .eviction
            .as_ref()
            .unwrap()
            .reason
            .contains("step 900")
    );
    assert_eq!(job.checkpoint_stamp_ms(), 2_000);
}

#[test]
fn job_stops_if_the_adopted_checkpoint_has_other_settings() {
    let mut cluster = Cluster::with_checkpoint();
    let later = ["user=alice", "optimizer.learning_rate=0.5"];
    cluster.adopt(found(&later, FIRST, 900)).unwrap();
    let Phase::Ended(outcome) = &cluster.job().phase else {
        panic!("the job continues");
    };
    assert!(outcome.reason.contains("other settings"), "{outcome:?}");
    assert_eq!(cluster.submit(&later, SECOND, None), 900);
}

#[test]
fn resubmission_follows_a_fresh_start_that_the_log_has_lost() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.cancel();
    let later = ["user=alice", "model.width=16"];
    assert_eq!(
        cluster.submit(&later, JobId([3; 16]), Some(found(&later, SECOND, 40))),
        40
    );
    assert_eq!(cluster.job().ids.unwrap().folder, SECOND.into());
}

#[test]
fn restored_cluster_keeps_its_id() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.0.mark_restored([7; 16]);
    cluster.0.mark_restored([8; 16]);
    let identify = Command::Recovery(RecoveryCommand::IdentifyCluster([9; 16]));
    cluster.apply(identify).unwrap();
    assert_eq!(cluster.0.cluster_id, Some([7; 16]));
    assert!(cluster.job().is_restored);
    cluster.commit(200);
    assert!(!cluster.job().is_restored);
}

#[test]
fn world_that_starts_from_a_checkpoint_adopted_during_the_previous_one_says_so() {
    let mut cluster = Cluster::default();
    cluster.submit(ALICE, FIRST, None);
    super::start(&mut cluster.0, "a", false).unwrap();
    let lost = cluster.lost_checkpoint(900);
    assert_eq!(cluster.adopt(lost), Ok(Effect::Registered));
    for is_first_world in [true, false] {
        super::start(&mut cluster.0, "a", true).unwrap();
        let reason = &cluster.job().ledger.last().unwrap().reason;
        let is_reported = reason.contains("adopted the checkpoint of step 900");
        assert_eq!(is_reported, is_first_world, "{reason}");
    }
}

#[test]
fn world_continues_through_several_adoptions_of_its_own_checkpoints() {
    let mut cluster = Cluster::default();
    cluster.submit(ALICE, FIRST, None);
    super::start(&mut cluster.0, "a", false).unwrap();
    for step in [700, 800, 900] {
        let lost = cluster.lost_checkpoint(step);
        assert_eq!(cluster.adopt(lost), Ok(Effect::Registered), "{step}");
        assert_eq!(cluster.job().committed_step(), Step(step));
    }
    let mut of_other_world = cluster.lost_checkpoint(1_000);
    of_other_world.provenance.stamp_ms += 60_000;
    let adopted = cluster.adopt(of_other_world);
    assert_eq!(adopted, Ok(Effect::Suspended { job: job("a") }));
}
