//! Applies actions to a [`Site`], and checks the invariants of ADR 42 after each one:
//!
//! - No two users' jobs share a folder, and no two clusters an id.
//! - The newest checkpoint in a folder stays until a later one supersedes it, or until its job has
//!   started over and committed. Only the test itself may destroy it.
//! - A job continues from its newest stored checkpoint, and never from another user's.
//! - Each checkpoint that a job commits can be exported, and a job that completes has the hashes of
//!   an undisturbed run.
//! - A checkpoint that a rewind has abandoned stays, and no job trains on from it.
//! - `muster rm` and retention delete the folders that their job has created, and no others. They
//!   keep work that is newer than the job's record.
//! - A script sees the files that were submitted with it.
//! - Only an edit changes the files of a project.
//!
//! `training` and `arrays` check the names and the results of the projects' jobs.

mod arrays;
mod branches;
mod removal;
mod script;
mod training;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

use muster_tests::{baseline_hashes, eventually, parse_hashes};
use serde_json::Value;

use super::action::{Action, Mode, Workers};
use super::project::{MODEL, Projects, USER};
use super::site::{Site, WORKERS};
use super::{BINARY, TIMEOUT};

/// The name of the job that is a script.
pub(super) const SCRIPT: &str = "script";

/// A number of steps that no job reaches.
const ENDLESS: u64 = 100_000_000;

/// The last observed state of one checkpoint folder.
#[derive(Clone, Debug)]
struct Run {
    job: String,
    owner: String,
    /// The step and the files of its newest checkpoint.
    step: u64,
    files: Vec<String>,
    /// The folder of the fresh start or the rewind that has replaced it.
    replaced_by: Option<String>,
    /// Whether the test has destroyed the disks with that checkpoint.
    is_destroyed: bool,
    /// Whether it has done so with `muster rm` or retention.
    is_removed: bool,
}

pub(super) struct Scenario {
    pub(super) site: Site,
    num_ranks: u32,
    /// The runs, by the name of their folder.
    runs: BTreeMap<String, Run>,
    /// The worlds that have been checked, as JSON.
    worlds: BTreeSet<String>,
    /// The folder and the name of each file that a rewind has abandoned.
    abandoned: Vec<(String, String)>,
    /// The first event of the job that has created each folder.
    creators: BTreeMap<String, String>,
    has_lost_log: bool,
    projects: Projects,
    trainings: training::Trainings,
    arrays: arrays::Arrays,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn step_of(file: &str) -> Option<u64> {
    file.split('-').nth(1)?.parse().ok()
}

/// Returns the newest checkpoint of a job, and the name of its folder.
fn newest(job: &Value) -> Option<(&Value, String)> {
    let checkpoint = job["checkpoints"].as_array()?.last()?;
    let folder = text(&checkpoint["folder"]).rsplit('/').next()?;
    Some((checkpoint, folder.to_owned()))
}

impl Run {
    /// Whether its newest checkpoint, or a later one, is among `stored` with its description.
    fn is_stored(&self, stored: Option<&BTreeSet<String>>) -> bool {
        let Some(stored) = stored else { return false };
        let (data, descriptions): (Vec<&String>, Vec<_>) = stored
            .iter()
            .partition(|name| name.ends_with(".safetensors"));
        let mut steps = descriptions.iter().filter_map(|name| step_of(name));
        let num_files = |step| {
            data.iter()
                .filter(|name| step_of(name) == Some(step))
                .count()
        };
        steps.any(|step| match step.cmp(&self.step) {
            std::cmp::Ordering::Less => false,
            std::cmp::Ordering::Equal => self.files.iter().all(|name| stored.contains(name)),
            std::cmp::Ordering::Greater => num_files(step) >= self.files.len(),
        })
    }
}

impl Scenario {
    pub(super) fn new(site: Site, num_ranks: u32) -> Self {
        Self {
            site,
            num_ranks,
            runs: BTreeMap::new(),
            worlds: BTreeSet::new(),
            abandoned: Vec::new(),
            creators: BTreeMap::new(),
            has_lost_log: false,
            projects: Projects::default(),
            trainings: training::Trainings::default(),
            arrays: arrays::Arrays::default(),
        }
    }

    pub(super) fn run(&mut self, actions: &[Action]) {
        for action in actions {
            println!("{action:?}");
            let start = Instant::now();
            self.apply(*action);
            self.check();
            println!("  took {:.1?}", start.elapsed());
        }
        self.check_arrays();
    }

    fn apply(&mut self, action: Action) {
        self.has_lost_log |= matches!(action, Action::Restore(_) | Action::RollBack(_));
        if let Action::Restore(Workers::LosePower) | Action::RollBack(Workers::LosePower) = action {
            WORKERS.iter().for_each(|name| self.site.cut_power(name));
        }
        match action {
            Action::Submit(user, name, mode) => return self.submit(user, name, mode),
            Action::SubmitScript => return self.submit_script(),
            Action::Rewind => return self.rewind(),
            Action::Fork => return self.fork(),
            Action::Stop => return self.stop(),
            Action::Retain => return self.retain(),
            Action::Purge => return self.purge(),
            Action::Train(project, trainer, goal) => return self.train(project, trainer, goal),
            Action::Edit(project, trainer, part) => {
                return self.projects.edit(&self.site, project, trainer, part);
            }
            Action::SubmitArray(project) => return self.submit_array(project),
            Action::Check(project) => return self.projects.run_check(&self.site, project),
            Action::Remove(name, offline) => return self.remove(name, offline),
            Action::BackUp => return self.site.back_up(),
            Action::Rebuild => return self.rebuild(),
            Action::ClockJump(seconds) => {
                self.site.shift_clock(seconds);
                self.site.run("admin", &["policy", "clear"]);
                self.check();
                return self.site.shift_clock(0);
            }
            Action::Snapshot => self.site.take_snapshots(),
            Action::PowerLoss(machine) => self.site.cut_power(machine),
            Action::Restore(_) => self.destroy(Site::restore),
            Action::RollBack(_) => self.destroy(Site::roll_back),
            Action::Reinstall(worker) => {
                self.arrays.forget_outputs();
                self.destroy(|site| site.wipe(worker));
            }
        }
        self.site.start_all();
    }

    /// Empties disks, and notes the checkpoints that had no other copy.
    fn destroy(&mut self, destroy: impl FnOnce(&mut Site)) {
        destroy(&mut self.site);
        let stored = self.site.stored_files();
        self.abandoned
            .retain(|(folder, name)| stored.get(folder).is_some_and(|it| it.contains(name)));
        for (folder, run) in &mut self.runs {
            run.is_destroyed |= run.replaced_by.is_none() && !run.is_stored(stored.get(folder));
        }
    }

    fn rebuild(&mut self) {
        let id = |site: &Site| {
            let status = site.try_run("admin", &["coordinator", "status", "--json"]);
            serde_json::from_slice::<Value>(&status.stdout).unwrap()["cluster"].clone()
        };
        let old_id = id(&self.site);
        self.destroy(|site| site.members.iter().for_each(|name| site.wipe(name)));
        self.site.start_all();
        assert_ne!(id(&self.site), old_id, "two clusters have one id");
    }

    pub(super) fn job(&self, name: &str) -> Option<Value> {
        let is_listed = self.names().iter().any(|it| it == name);
        is_listed.then(|| self.site.json(&["show", name, "--json"]).remove(0))
    }

    fn names(&self) -> Vec<String> {
        self.names_where(|_| true)
    }

    fn names_where(&self, is_selected: impl Fn(&Value) -> bool) -> Vec<String> {
        let jobs = self.site.json(&["ps", "--json"]);
        jobs.iter()
            .filter(|job| is_selected(job))
            .map(|job| text(&job["job"]).to_owned())
            .collect()
    }

    fn stop(&mut self) {
        // A project's job ends within its action.
        for name in &self.names_where(|job| job["job"] != SCRIPT && job["owner"] != USER) {
            // The job may have ended already.
            self.site.try_run("admin", &["cancel", name]);
            self.wait_for_end(name);
        }
    }

    /// Returns a job's `finished` event. Unlike `muster wait`, this has a time limit.
    fn wait_for_end(&self, name: &str) -> Value {
        eventually(TIMEOUT, &format!("the end of {name}"), || {
            let last = self.site.json(&["logs", name, "--events"]).pop();
            last.filter(|event| event["event"] == "finished")
        })
    }

    /// Returns the runs from which a job may resume. If it lists no checkpoint, `is_own` selects
    /// them by their folders.
    fn sources(&self, job: Option<&Value>, is_own: impl Fn(&str, &Run) -> bool) -> Vec<&Run> {
        let Some((_, mut folder)) = job.and_then(newest) else {
            let runs = self.runs.iter().filter(|it| !self.has_vanished(it.0));
            let runs =
                runs.filter(|(folder, run)| run.replaced_by.is_none() && is_own(folder, run));
            return runs.map(|it| it.1).collect();
        };
        while let Some(next) = &self.runs[&folder].replaced_by {
            folder.clone_from(next);
        }
        vec![&self.runs[&folder]]
    }

    fn submit(&mut self, user: &str, name: &str, mut mode: Mode) {
        self.stop();
        let before = self.job(name);
        self.observe_all();
        let user = before.as_ref().map_or(user, |job| text(&job["owner"]));
        let sources = self.sources(before.as_ref(), |_, run| {
            run.job == name && run.owner == user
        });
        let min_step = sources.iter().map(|run| run.step).min();
        if sources.iter().any(|run| run.is_destroyed) {
            mode = Mode::Fresh;
        }
        let stored = self.site.stored_files().into_iter();
        let stored = stored
            .filter(|(folder, _)| folder.starts_with(name))
            .flat_map(|(_, files)| files);
        let max_step = stored.filter_map(|file| step_of(&file)).max().unwrap_or(0);
        let steps = if mode == Mode::Finish {
            (max_step / 20 + 1) * 20
        } else {
            ENDLESS
        };
        // The users' jobs could resume from each other's checkpoints, but train differently.
        let rate = if user == "alice" { 0.006 } else { 0.003 };
        let own = [
            format!("optimizer.learning_rate={rate}"),
            format!("train.steps={steps}"),
        ];
        let results = Vec::from_iter(MODEL.into_iter().chain(own.iter().map(String::as_str)));
        let others = [
            &format!("name={name}"),
            &format!("workers.max={}", self.num_ranks),
            "workers.redundancy=full",
            "checkpoint.keep=2",
            "checkpoint.every_steps=5",
        ];
        let file = self.site.path("small.toml").display().to_string();
        let mut arguments = vec!["submit", &file, "--json"];
        arguments.extend(results.iter().chain(&others).flat_map(|it| ["--set", it]));
        arguments.extend((mode == Mode::Fresh).then_some("--fresh"));
        let reply: Value = serde_json::from_str(&self.site.run(user, &arguments)).unwrap();
        let step = reply["step"].as_u64().unwrap();
        match min_step.filter(|_| mode != Mode::Fresh) {
            Some(min_step) => assert!(step >= min_step, "{name} lost steps: {step} < {min_step}"),
            None => assert_eq!(
                step, 0,
                "{name} resumes from a checkpoint that is not its own"
            ),
        }

        if mode == Mode::Finish {
            self.wait_for_steps(name, step..steps);
        }
        let job = self.settle(name, mode == Mode::Finish);
        let state = text(&job["state"]);
        assert!(state == "running" || state == "completed", "{job}");
        if mode == Mode::Finish {
            let events = self.site.json(&["logs", name, "--events"]);
            let finished = events.iter().rfind(|event| event["event"] == "finished");
            let expected = baseline_hashes(
                BINARY,
                "small.toml",
                &[&results[..], &["workers.max=1"]].concat(),
            );
            assert_eq!(
                parse_hashes(finished.unwrap()),
                expected,
                "the result of {name}"
            );
        }
        if mode == Mode::Fresh {
            self.note_fresh_start(before.as_ref(), &job);
        }
    }

    /// Records that a job has replaced the run that it had `before`, if any.
    fn note_fresh_start(&mut self, before: Option<&Value>, job: &Value) {
        if let Some((checkpoint, old)) = before.and_then(newest) {
            let new = newest(job).unwrap().1;
            assert_ne!(old, new, "a fresh start in the old folder: {checkpoint}");
            self.runs.get_mut(&old).unwrap().replaced_by = Some(new);
        }
    }

    /// Follows a job through these steps, or until it ends. The time limit applies to each hundred,
    /// because their number depends on how long earlier actions took.
    fn wait_for_steps(&self, name: &str, steps: Range<u64>) {
        for step in steps.step_by(100).skip(1) {
            eventually(TIMEOUT, &format!("step {step} of {name}"), || {
                let job = self.site.json(&["show", name, "--json"]).remove(0);
                let has_ended = !["running", "queued"].contains(&text(&job["state"]));
                (has_ended || job["step"].as_u64() >= Some(step)).then_some(())
            });
        }
    }

    /// Waits until a job has ended or, unless `must_end`, has committed a checkpoint.
    fn settle(&self, name: &str, must_end: bool) -> Value {
        let mut first_seen = None;
        eventually(TIMEOUT, &format!("progress of {name}"), || {
            let job = self.site.json(&["show", name, "--json"]).remove(0);
            let checkpoint = newest(&job).map(|(checkpoint, _)| checkpoint.clone());
            let step = checkpoint.as_ref().map(|it| it["step"].as_u64());
            let has_committed = *first_seen.get_or_insert(step) != step
                && checkpoint.is_some_and(|it| it["history"] == job["history"]);
            match text(&job["state"]) {
                "running" => {
                    (has_committed && !must_end && job["total_steps"] == ENDLESS).then_some(job)
                }
                "queued" | "stopping" => None,
                _ => Some(job),
            }
        })
    }

    fn check(&mut self) {
        self.check_files();
        self.observe_all();
        self.check_files();
        self.projects.check_files(&self.site);
    }

    fn observe_all(&mut self) {
        for name in self.names_where(|job| !arrays::is_member(job)) {
            if name == SCRIPT {
                self.check_script();
            } else {
                let job = self.settle(&name, false);
                self.observe(&name, &job);
            }
        }
    }

    /// Checks a job against what is known of its folder, and records its newest checkpoint.
    fn observe(&mut self, name: &str, job: &Value) {
        let Some((checkpoint, folder)) = newest(job) else {
            return assert_ne!(job["state"], "failed", "{job}");
        };
        if !self.creators.contains_key(&folder) {
            self.note_folders(name);
        }
        let owner = text(&job["owner"]);
        let step = checkpoint["step"].as_u64().unwrap();
        let worlds = job["worlds"].as_array().unwrap();
        let last_world = worlds
            .last()
            .filter(|it| !self.worlds.contains(&it.to_string()));
        let known = self.runs.get(&folder);
        if let Some(run) = known {
            assert_eq!(run.owner, owner, "two users share the folder {folder}");
            if run.replaced_by.is_none() && !run.is_destroyed {
                assert_ne!(job["state"], "failed", "{job}");
                // An adoption drops the world that started from the log's older checkpoint. If it
                // also ends the job, no world follows, and the job will resume from what it adopted.
                let has_ended_by_adoption = job["state"] == "interrupted"
                    && text(&job["reason"]).starts_with("adopted the checkpoint");
                let first_step = match last_world {
                    _ if has_ended_by_adoption => step,
                    Some(world) => world["first_step"].as_u64().unwrap(),
                    None => run.step,
                };
                assert!(
                    first_step >= run.step,
                    "{name} repeats the steps from {first_step} to {}",
                    run.step
                );
            }
        }
        if known.is_none_or(|run| step > run.step) {
            // A running job may retire the checkpoint while it is being exported.
            eventually(TIMEOUT, &format!("an export of {name}"), || {
                let export = self
                    .site
                    .try_run(owner, &["export", name, "model.safetensors"]);
                export.status.success().then_some(())
            });
            let files = checkpoint["files"].as_array().unwrap().iter();
            let run = Run {
                job: name.to_owned(),
                owner: owner.to_owned(),
                step,
                files: files.map(|file| text(&file["name"]).to_owned()).collect(),
                replaced_by: None,
                is_destroyed: false,
                is_removed: false,
            };
            self.runs.insert(folder, run);
        }
        self.worlds.extend(worlds.iter().map(Value::to_string));
    }

    fn check_files(&self) {
        self.check_abandoned();
        let runs = self.runs.iter();
        for (folder, run) in runs.filter(|(_, it)| it.replaced_by.is_none() && !it.is_destroyed) {
            // A listing is not atomic, and a description follows its commit.
            eventually(TIMEOUT, &format!("step {} in {folder}", run.step), || {
                run.is_stored(self.site.stored_files().get(folder))
                    .then_some(())
            });
        }
    }
}
