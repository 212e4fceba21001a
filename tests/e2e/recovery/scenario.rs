//! Applies actions to a [`Site`], and checks the invariants of ADR 42 after each one:
//!
//! - No two users' jobs share a folder, and no two clusters an id.
//! - The newest checkpoint in a folder stays until a later one supersedes it, or until its job has
//!   started over and committed. Only the test itself may destroy it.
//! - A job continues from its newest stored checkpoint, and never from another user's.
//! - Each checkpoint that a job commits can be exported, and a job that completes has the hashes of
//!   an undisturbed run.
//! - A checkpoint that a rewind has abandoned stays, and no job trains on from it.
//! - `muster rm` deletes the folders that its job has created, and no others.
//! - A script sees the files that were submitted with it.

mod branches;
mod removal;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Instant;

use muster_tests::{baseline_hashes, eventually, parse_hashes};
use serde_json::Value;

use super::site::{Site, WORKERS};
use super::{BINARY, TIMEOUT};

/// The name of the job that is a script.
pub(super) const SCRIPT: &str = "script";

/// The settings that affect results, apart from the learning rate and the number of steps.
const MODEL: [&str; 6] = [
    "model.hidden=[8]",
    "train.global_batch_size=16",
    "train.logical_shards=2",
    "train.evaluate_every_steps=1000000",
    "schedule.kind=constant",
    "schedule.warmup_steps=0",
];

/// A number of steps that no job reaches.
const ENDLESS: u64 = 100_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// The job resumes, and trains until it is stopped.
    Resume,
    /// The job starts over, and trains until it is stopped.
    Fresh,
    /// The job resumes, and completes.
    Finish,
}

/// Whether the workers go down together with the coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workers {
    KeepRunning,
    LosePower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A user submits a job with this name. If the name is another user's, that user does.
    Submit(&'static str, &'static str, Mode),
    SubmitScript,
    /// Rewinds job `a` to its last checkpoint but one, if it has one.
    Rewind,
    /// Forks job `b` from that checkpoint, if the name is free.
    Fork,
    /// Cancels the jobs that train.
    Stop,
    /// Lets retention remove the finished jobs.
    Retain,
    /// Deletes a job, possibly while a worker is offline.
    Remove(&'static str, Option<&'static str>),
    BackUp,
    Restore(Workers),
    Snapshot,
    RollBack(Workers),
    /// Founds a new group at the same addresses.
    Rebuild,
    Reinstall(&'static str),
    PowerLoss(&'static str),
    /// Shifts the coordinators' clocks by this many seconds, and then corrects them.
    ClockJump(i64),
}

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
    /// Whether it has done so with `muster rm`.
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
            Action::Reinstall(worker) => self.destroy(|site| site.wipe(worker)),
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
        let jobs = self.site.json(&["ps", "--json"]);
        jobs.iter()
            .map(|job| text(&job["job"]).to_owned())
            .collect()
    }

    fn stop(&mut self) {
        for name in self.names().iter().filter(|name| *name != SCRIPT) {
            // The job may have ended already.
            self.site.try_run("admin", &["cancel", name]);
            // Unlike `muster wait`, which has the same condition, this has a time limit.
            eventually(TIMEOUT, &format!("the end of {name}"), || {
                let events = self.site.json(&["logs", name, "--events"]);
                (events.last()?["event"] == "finished").then_some(())
            });
        }
    }

    fn retain(&mut self) {
        let policy = self.site.path("policy.toml").display().to_string();
        fs::write(&policy, "[retention]\nmax_age = \"1s\"\n").unwrap();
        let is_removable = |name: &String| {
            let job = self.job(name).unwrap();
            let has_holders = job.to_string().contains("\"holders\":[\"");
            !has_holders && !["running", "queued", "stopping"].contains(&text(&job["state"]))
        };
        let removable: Vec<String> = self.names().into_iter().filter(is_removable).collect();
        self.site.run("admin", &["policy", "set", &policy]);
        eventually(TIMEOUT, "the removal of the finished jobs", || {
            self.names()
                .iter()
                .all(|name| !removable.contains(name))
                .then_some(())
        });
        self.site.run("admin", &["policy", "clear"]);
    }

    /// Returns the runs from which a user's job may resume.
    fn sources(&self, user: &str, name: &str, job: Option<&Value>) -> Vec<&Run> {
        let Some((_, mut folder)) = job.and_then(newest) else {
            let runs = self.runs.iter().filter(|it| !self.has_vanished(it.0));
            let runs = runs.map(|it| it.1).filter(|run| run.replaced_by.is_none());
            return runs
                .filter(|run| run.job == name && run.owner == user)
                .collect();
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
        let sources = self.sources(user, name, before.as_ref());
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
        if mode == Mode::Fresh
            && let Some((checkpoint, old)) = before.as_ref().and_then(newest)
        {
            let new = newest(&job).unwrap().1;
            assert_ne!(old, new, "a fresh start in the old folder: {checkpoint}");
            self.runs.get_mut(&old).unwrap().replaced_by = Some(new);
        }
    }

    fn submit_script(&self) {
        if self
            .job(SCRIPT)
            .is_some_and(|job| job["state"] == "running")
        {
            return;
        }
        let (folder, seen) = (self.site.laptop().join(SCRIPT), self.site.path("seen"));
        let script = format!(
            "echo result > output.txt\necho \"read $(cat input.txt)\" >> {}\nexec sleep 9999\n",
            seen.display()
        );
        let job = "program.command = ['sh', 'run.sh']\nprogram.restarts = 99\nworkers.max = 1\n";
        fs::create_dir_all(&folder).unwrap();
        for (name, content) in [
            ("run.sh", &*script),
            ("input.txt", "rows"),
            ("job.toml", job),
        ] {
            fs::write(folder.join(name), content).unwrap();
        }
        self.site.run("alice", &["submit", "script/job.toml"]);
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
    }

    fn observe_all(&mut self) {
        for name in self.names() {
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
        let (owner, step) = (text(&job["owner"]), checkpoint["step"].as_u64().unwrap());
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

    fn check_script(&self) {
        let seen = || fs::read_to_string(self.site.path("seen")).unwrap_or_default();
        let job = eventually(TIMEOUT, "the start of the script", || {
            let job = self.site.json(&["show", SCRIPT, "--json"]).remove(0);
            let has_started =
                job["ranks"][0]["state"] == "ready" || job["ranks"][0]["state"] == "running";
            (job["state"] == "completed"
                || job["state"] == "failed"
                || has_started && !seen().is_empty())
            .then_some(job)
        });
        // A backup does not contain the submitted files.
        let lacks_files = job["reason"]
            .as_str()
            .is_some_and(|it| it.contains("submit the job again"));
        assert!(job["state"] == "running" || lacks_files, "{job}");
        assert!(seen().lines().all(|line| line == "read rows"), "{}", seen());
    }
}
