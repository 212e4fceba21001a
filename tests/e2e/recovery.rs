//! Stored work survives restores, rolled-back disks, rebuilt clusters and reused names. `scenario`
//! checks the invariants after each `action` on a `site`, and `project` has the users' files.
//! `random` draws the actions, and `guide` runs the commands of the disaster recovery guide.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod action;
mod guide;
mod kept_files;
mod project;
mod random;
mod removal;
mod scenario;
mod site;

use std::time::Duration;

use muster_tests::{Network, S3Fault, eventually};

use action::Action::{
    BackUp, Check, Edit, Fork, Purge, Rebuild, Restore, Retain, Rewind, RollBack, Snapshot, Stop,
    Submit, SubmitArray, SubmitScript, Train,
};
use action::Goal::{Extend, Interrupt, Repeat};
use action::Mode::{Finish, Fresh, Resume};
use action::Workers::{KeepRunning, LosePower};
use action::{Action, Part, Trainer};
use scenario::{SCRIPT, Scenario};
use site::{Location, Site, WORKERS};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs actions on a new site. Returns `None` outside the test's namespaces.
fn run(test: &str, location: Location, actions: &[Action]) -> Option<Scenario> {
    let site = Site::new(Network::enter_privileged(test)?, location, 1);
    let mut scenario = Scenario::new(site, 1);
    scenario.run(actions);
    Some(scenario)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn rebuilt_cluster_and_reused_name_keep_users_apart() {
    let actions = [
        Submit("alice", "a", Resume),
        Stop,
        Rebuild,
        Submit("bob", "a", Finish),
        Retain,
        Submit("alice", "a", Finish),
    ];
    let test = "rebuilt_cluster_and_reused_name_keep_users_apart";
    if let Some(scenario) = run(test, Location::Bucket, &actions) {
        assert_eq!(scenario.site.stored_files().len(), 3);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn projects_keep_their_own_results_through_edits_and_retention() {
    let actions = [
        SubmitArray("cats"),
        SubmitArray("cats"),
        Check("cats"),
        Train("cats", Trainer::Model, Interrupt),
        Train("dogs", Trainer::Model, Extend),
        Train("dogs", Trainer::Program, Extend),
        BackUp,
        Edit("cats", Trainer::Model, Part::Training),
        Train("cats", Trainer::Model, Extend),
        Edit("dogs", Trainer::Program, Part::Training),
        Train("dogs", Trainer::Program, Repeat),
        Restore(KeepRunning),
        Purge,
    ];
    let test = "projects_keep_their_own_results_through_edits_and_retention";
    if let Some(mut scenario) = run(test, Location::Bucket, &actions) {
        let jobs = scenario.site.json(&["ps", "--json"]);
        assert_eq!(jobs.len(), 1, "only the job with newer work is kept");
        scenario.run(&[Train("cats", Trainer::Model, Extend)]);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn edited_model_that_resumes_at_its_last_step_is_reported() {
    let actions = [
        Train("cats", Trainer::Model, Interrupt),
        Edit("cats", Trainer::Model, Part::Training),
        Train("cats", Trainer::Model, Repeat),
    ];
    let test = "edited_model_that_resumes_at_its_last_step_is_reported";
    if let Some(mut scenario) = run(test, Location::Bucket, &actions) {
        let changes = scenario.site.json(&["ps", "--json"])[0]["untrained_changes"].to_string();
        assert!(changes.contains("optimizer.learning_rate"), "{changes}");
        // The cluster forgets the job, and the next submission finds its checkpoint.
        scenario.run(&[Retain, Train("cats", Trainer::Model, Repeat)]);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn rebuilt_cluster_reports_the_workers_files_and_resumes_from_them() {
    let actions = [Submit("alice", "a", Resume), Stop, Rebuild];
    let test = "rebuilt_cluster_reports_the_workers_files_and_resumes_from_them";
    let Some(mut scenario) = run(test, Location::FileStores, &actions) else {
        return;
    };
    eventually(TIMEOUT, "the report of unknown files", || {
        let nodes = scenario.site.run("admin", &["nodes"]);
        nodes
            .contains("checkpoint files that no job lists, in job-a-")
            .then_some(())
    });
    scenario.run(&[Submit("alice", "a", Finish)]);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn rolled_back_coordinator_adopts_the_checkpoints_on_the_workers() {
    let actions = [
        Submit("alice", "a", Resume),
        Snapshot,
        Stop,
        RollBack(LosePower),
        Submit("alice", "a", Finish),
    ];
    let test = "rolled_back_coordinator_adopts_the_checkpoints_on_the_workers";
    if let Some(scenario) = run(test, Location::FileStores, &actions) {
        let events = scenario.site.run("alice", &["logs", "a", "--events"]);
        assert_eq!(events.matches("\"event\":\"submitted\"").count(), 2);
        let nodes = scenario.site.run("admin", &["nodes"]);
        assert!(
            nodes.contains("no job lists"),
            "the adopted checkpoint stays"
        );
        scenario.site.run("alice", &["ledger", "a", "--verify"]);
        let last = scenario.site.json(&["show", "a", "--json"])[0]["step"].to_string();
        let replay = ["replay", "a", "--step", &last];
        let replayed = scenario.site.run("alice", &replay);
        assert!(replayed.contains("bitwise identical"), "{replayed}");
        let refusal = scenario.site.try_run("bob", &replay).stderr;
        assert!(String::from_utf8_lossy(&refusal).contains("belongs to user"));
    }
}

#[test]
fn checkpoint_at_which_a_job_ended_survives_an_immediate_rollback() {
    let test = "checkpoint_at_which_a_job_ended_survives_an_immediate_rollback";
    let actions = [Submit("alice", "a", Resume), Snapshot];
    let Some(Scenario { mut site, .. }) = run(test, Location::FileStores, &actions) else {
        return;
    };
    site.run("alice", &["cancel", "a"]);
    site.try_run("alice", &["wait", "a"]);
    WORKERS.iter().for_each(|name| site.cut_power(name));
    let step = site.json(&["show", "a", "--json"])[0]["last_checkpoint"]["step"].clone();
    site.roll_back();
    site.start_all();
    eventually(TIMEOUT, &format!("the adoption of step {step}"), || {
        let events = site.run("alice", &["logs", "a", "--events"]);
        let adopted = format!("adopted the checkpoint of step {step},");
        events.contains(&adopted).then_some(())
    });
}

#[test]
fn running_job_continues_through_a_restore() {
    let actions = [Submit("alice", "a", Resume), BackUp, Restore(KeepRunning)];
    let test = "running_job_continues_through_a_restore";
    if let Some(mut scenario) = run(test, Location::FileStores, &actions) {
        assert_eq!(scenario.job("a").unwrap()["history"], 1);
        scenario.run(&[Submit("alice", "a", Finish)]);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn restored_job_adopts_the_newest_checkpoint_in_its_bucket() {
    let actions = [
        Submit("alice", "a", Resume),
        BackUp,
        Stop,
        Restore(LosePower),
    ];
    let test = "restored_job_adopts_the_newest_checkpoint_in_its_bucket";
    if let Some(mut scenario) = run(test, Location::Bucket, &actions) {
        let events = scenario.site.run("alice", &["logs", "a", "--events"]);
        assert!(events.contains("adopted the checkpoint of step"));
        scenario.run(&[Submit("alice", "a", Finish)]);
        scenario.site.run("alice", &["ledger", "a", "--verify"]);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn restored_job_that_had_finished_with_other_settings_ends_at_that_checkpoint() {
    let actions = [
        Submit("alice", "a", Resume),
        BackUp,
        Submit("alice", "a", Finish),
        Restore(LosePower),
    ];
    let test = "restored_job_that_had_finished_with_other_settings_ends_at_that_checkpoint";
    if let Some(mut scenario) = run(test, Location::FileStores, &actions) {
        let job = scenario.job("a").unwrap();
        assert_eq!(job["state"], "interrupted", "{job}");
        let reason = job["reason"].as_str().unwrap();
        assert!(reason.contains("written with other settings"), "{reason}");
        scenario.run(&[Submit("alice", "a", Finish)]);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn resubmission_finds_the_fresh_start_that_a_backup_lacks() {
    let actions = [
        Submit("alice", "a", Finish),
        BackUp,
        Submit("alice", "a", Fresh),
        Stop,
        Restore(KeepRunning),
        Submit("alice", "a", Finish),
    ];
    let test = "resubmission_finds_the_fresh_start_that_a_backup_lacks";
    if let Some(scenario) = run(test, Location::SharedFolder, &actions) {
        let stored = scenario.site.stored_files().into_values();
        let has_checkpoint = |files: &_| format!("{files:?}").contains("step-");
        assert_eq!(
            stored.filter(has_checkpoint).count(),
            1,
            "the old run is retired"
        );
    }
}

#[test]
fn restored_script_keeps_its_outputs_and_says_that_it_runs_again() {
    let test = "restored_script_keeps_its_outputs_and_says_that_it_runs_again";
    let Some(mut scenario) = run(test, Location::FileStores, &[SubmitScript, BackUp]) else {
        return;
    };
    scenario.site.run("alice", &["cancel", SCRIPT]);
    scenario.site.try_run("alice", &["wait", SCRIPT]);
    scenario.run(&[Restore(KeepRunning)]);
    let site = &scenario.site;
    eventually(TIMEOUT, "the notice", || {
        let events = site.run("alice", &["logs", SCRIPT, "--events"]);
        events.contains("restored from a backup").then_some(())
    });
    site.run("alice", &["download", SCRIPT, "--output", "outputs"]);
    let output = std::fs::read_to_string(site.laptop().join("outputs/output.txt"));
    assert_eq!(output.unwrap(), "result\n");
}

#[test]
fn script_that_a_rolled_back_coordinator_runs_again_says_so() {
    let test = "script_that_a_rolled_back_coordinator_runs_again_says_so";
    let Some(mut scenario) = run(test, Location::FileStores, &[]) else {
        return;
    };
    let site = &mut scenario.site;
    let job = "name = 'once'\nprogram.command = ['true']\nworkers.max = 1\nqueue.hold = true\n";
    std::fs::create_dir(site.laptop().join("once")).unwrap();
    std::fs::write(site.laptop().join("once/job.toml"), job).unwrap();
    site.run("admin", &["drain", "w2"]);
    site.run("alice", &["submit", "once/job.toml"]);
    site.take_snapshots();
    for is_repeat in [false, true] {
        site.start_all();
        site.run("alice", &["release", "once"]);
        site.run("alice", &["wait", "once"]);
        eventually(TIMEOUT, "the job's log", || {
            let log = site.run("alice", &["logs", "once"]);
            (log.contains("has already completed") == is_repeat).then_some(())
        });
        site.roll_back();
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn resuming_job_waits_for_its_bucket_and_says_why() {
    let test = "resuming_job_waits_for_its_bucket_and_says_why";
    let Some(mut scenario) = run(test, Location::Bucket, &[Submit("alice", "a", Resume)]) else {
        return;
    };
    let site = &scenario.site;
    let wait_for = |field: &str, expected: &str| {
        eventually(TIMEOUT, expected, || {
            let job = scenario.job("a").unwrap();
            job[field].as_str()?.contains(expected).then_some(())
        });
    };
    site.run("alice", &["hold", "a"]);
    wait_for("state", "queued");
    site.s3.inject(S3Fault::Unavailable, usize::MAX, "GET");
    site.run("alice", &["release", "a"]);
    wait_for("reason", "waiting for the bucket");
    wait_for("reason", "HTTP 503");
    site.s3.heal();
    scenario.run(&[BackUp]);
    assert_eq!(scenario.job("a").unwrap()["state"], "running");
}

fn restore_across_a_rewind(test: &str, location: Location) {
    let actions = [
        Submit("alice", "a", Resume),
        BackUp,
        Rewind,
        Fork,
        Stop,
        Restore(LosePower),
    ];
    if let Some(mut scenario) = run(test, location, &actions) {
        let events = scenario.site.run("alice", &["logs", "a", "--events"]);
        assert!(events.contains("adopted the checkpoint of step"));
        scenario.run(&[Submit("alice", "a", Finish), Submit("alice", "b", Finish)]);
        // The job has a folder before and after the rewind, and the fork has three.
        assert_eq!(scenario.site.stored_files().len(), 5);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn restored_job_follows_its_rewind_in_a_bucket() {
    restore_across_a_rewind(
        "restored_job_follows_its_rewind_in_a_bucket",
        Location::Bucket,
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn restored_job_follows_its_rewind_on_the_workers() {
    restore_across_a_rewind(
        "restored_job_follows_its_rewind_on_the_workers",
        Location::FileStores,
    );
}
