//! The action that trains the unnamed job of a project. It checks that:
//!
//! - The job is the project's own, and no other project can replace it by its name.
//! - It resumes from its newest checkpoint, and never from another project's.
//! - Its revisions name the versions that have trained its steps, and its result is that of a fresh
//!   run of them.
//! - An edit that trains no step is refused or reported.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;

use muster_tests::{eventually, parse_hashes};
use serde_json::Value;

use super::{Run, Scenario, TIMEOUT, newest, text};
use crate::recovery::action::{Goal, Trainer};
use crate::recovery::project::{
    MODEL, PROJECTS, PYTHON, USER, Version, model_hashes, program_weights,
};

/// A number of steps that a job does not reach before it is cancelled.
const MANY_STEPS: usize = 4000;

/// The number of steps by which a job is extended.
const NUM_NEW_STEPS: usize = 3;

/// The version that has trained each step of a checkpoint.
type Steps = Vec<Version>;

/// The unnamed job of a project.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    project: &'static str,
    trainer: Trainer,
}

/// The work that the test has seen a target do, whatever the cluster remembers.
#[derive(Clone, Default)]
struct Work {
    folders: BTreeSet<String>,
    checkpoints: Vec<Steps>,
}

#[derive(Default)]
pub(super) struct Trainings {
    work: BTreeMap<Target, Work>,
    /// The version of the program that has each digest.
    digests: BTreeMap<String, Version>,
}

impl Target {
    fn folder(self) -> String {
        format!("{}/{}", self.project, self.trainer.name())
    }

    fn owns(self, job: &Value) -> bool {
        job["project"]
            .as_str()
            .is_some_and(|it| it.ends_with(&self.folder()))
    }

    /// Whether a job would run differently with the two versions.
    fn differs(self, a: Version, b: Version) -> bool {
        a.training != b.training || self.trainer == Trainer::Program && a.export != b.export
    }

    /// Returns the text with which a message names an edit.
    fn edited(self) -> &'static str {
        match self.trainer {
            Trainer::Model => "learning_rate",
            Trainer::Program => "train.py changed",
        }
    }
}

impl Work {
    /// Returns the checkpoints of a step. There are several if the job has started over.
    fn at(&self, step: usize) -> Vec<Steps> {
        let checkpoints = self.checkpoints.iter().filter(|it| it.len() == step);
        let initial = (step == 0).then(Steps::new);
        checkpoints.cloned().chain(initial).collect()
    }
}

impl Scenario {
    pub(super) fn train(&mut self, project: &'static str, trainer: Trainer, goal: Goal) {
        self.projects.create(&self.site);
        let trainer = trainer.or_available();
        let target = Target { project, trainer };
        let version = self.projects.version(project, trainer);
        let work = self.trainings.work.entry(target).or_default().clone();
        let highest = work.checkpoints.iter().map(Vec::len).max().unwrap_or(0);
        let num_steps = match goal {
            Goal::Interrupt => MANY_STEPS,
            Goal::Repeat if highest > 0 => highest,
            Goal::Repeat | Goal::Extend => highest + NUM_NEW_STEPS,
        };
        self.try_to_replace_others(target, num_steps);

        let before = self.job_of(target);
        let sources = self.sources(before.as_ref(), |folder, _| work.folders.contains(folder));
        let sources: Vec<Run> = sources.into_iter().cloned().collect();
        let mut is_fresh = sources.iter().any(|run| run.is_destroyed);
        let mut output =
            self.submit_target(target, num_steps, is_fresh.then_some("--fresh").as_slice());
        if before.is_none() && is_refusal(&output, "--take-over") {
            let mut others = self.trainings.work.iter().filter(|(it, _)| **it != target);
            assert!(others.any(|(it, _)| it.trainer == trainer), "{output:?}");
            println!("another project has left checkpoints with this name");
            is_fresh = true;
            output = self.submit_target(target, num_steps, &["--fresh"]);
        }
        let has_other_gradient = is_refusal(&output, "now has another gradient");
        if has_other_gradient || is_refusal(&output, "Its weights were trained before that") {
            let last_versions = work.at(num_steps).into_iter();
            let mut trained_with = last_versions.filter_map(|mut it| it.pop());
            // Without a record of the program's loop, an edit after it is refused too.
            let is_cause = |it: Version| {
                it.training != version.training
                    || !has_other_gradient && target.differs(it, version)
            };
            assert!(trained_with.any(is_cause), "{output:?}");
            let after = self.job_of(target).unwrap();
            for key in ["state", "history", "revisions", "last_checkpoint"] {
                assert_eq!(
                    after[key],
                    before.as_ref().unwrap()[key],
                    "a refusal changed {key}"
                );
            }
            return println!("the edit is refused");
        }
        assert!(output.status.success(), "{output:?}");

        let reply: Value = serde_json::from_slice(&output.stdout).unwrap();
        let name = text(&reply["job"]);
        let from_step = number(&reply["step"]);
        println!("{name} starts from step {from_step}");
        assert!(
            before.as_ref().is_none_or(|job| job["job"] == name),
            "{reply}"
        );
        assert!(
            !work.at(from_step).is_empty(),
            "{name} resumes from a checkpoint that is not its own"
        );
        // A job that the cluster has forgotten finds its checkpoints only under the same name.
        let reachable = sources.iter().filter(|run| run.job == name && !is_fresh);
        let min_step = reachable.map(|run| run.step).min().unwrap_or(0);
        assert!(
            from_step as u64 >= min_step,
            "{name} lost steps: {from_step} < {min_step}"
        );

        let (job, finished) = self.finish(target, name, goal, from_step);
        let (checkpoint, folder) = newest(&job).unwrap();
        let last_step = number(&checkpoint["step"]);
        let mut candidates = work.at(from_step);
        for steps in &mut candidates {
            steps.resize(last_step, version);
        }
        self.check_revisions(target, &job, &mut candidates);
        if goal != Goal::Interrupt {
            assert_eq!(last_step, num_steps);
            self.check_result(target, &finished, &mut candidates);
        }
        if from_step == last_step {
            self.check_untrained(target, &job, &output, &candidates);
        }
        if is_fresh {
            self.note_fresh_start(before.as_ref(), &job);
        }
        let work = self.trainings.work.entry(target).or_default();
        work.folders.insert(folder);
        work.checkpoints.extend(candidates);
    }

    fn job_of(&self, target: Target) -> Option<Value> {
        let mut jobs = self.site.json(&["ps", "--json"]);
        jobs.retain(|job| target.owns(job));
        assert!(jobs.len() <= 1, "{target:?} has several jobs: {jobs:?}");
        self.job(text(&jobs.first()?["job"]))
    }

    fn submit_target(&self, target: Target, num_steps: usize, options: &[&str]) -> Output {
        let count = num_steps.to_string();
        let steps = format!("train.steps={num_steps}");
        let mut arguments = [&["submit", "--json"], options].concat();
        match target.trainer {
            Trainer::Model => {
                let others = [&steps, "workers.max=1", "checkpoint.every_steps=1000000"];
                arguments.extend(MODEL.into_iter().chain(others).flat_map(|it| ["--set", it]));
                arguments.push("job.toml");
            }
            Trainer::Program => {
                let python = PYTHON.as_deref().unwrap();
                arguments.extend(["--shards=2", "--", python, "train.py", &count]);
            }
        }
        self.site.try_run_in(&target.folder(), USER, &arguments)
    }

    /// Checks that `--fresh` with the name of another project's job is refused.
    fn try_to_replace_others(&self, target: Target, num_steps: usize) {
        for project in PROJECTS.into_iter().filter(|it| *it != target.project) {
            let other = Target { project, ..target };
            if let Some(job) = self.job_of(other) {
                let name = format!("--set=name={}", text(&job["job"]));
                let output = self.submit_target(target, num_steps, &["--fresh", &name]);
                assert!(is_refusal(&output, &other.folder()), "{output:?}");
            }
        }
    }

    /// Lets a submitted job reach its goal. Returns the job, and its `finished` event.
    fn finish(&self, target: Target, name: &str, goal: Goal, from_step: usize) -> (Value, Value) {
        let show = || {
            let arguments = ["show", target.trainer.name(), "--json"];
            let output = self.site.try_run_in(&target.folder(), USER, &arguments);
            assert!(output.status.success(), "{output:?}");
            let job: Value = serde_json::from_slice(&output.stdout).unwrap();
            assert!(
                job["job"] == name && target.owns(&job),
                "not the project's job: {job}"
            );
            assert_ne!(
                job["state"],
                "failed",
                "{}",
                self.site.run(USER, &["logs", name])
            );
            job
        };
        let mut state = "completed";
        if goal == Goal::Interrupt {
            eventually(TIMEOUT, &format!("a step of {name}"), || {
                let job = show();
                (job["state"] == "running" && number(&job["step"]) > from_step).then_some(())
            });
            self.site.run(USER, &["cancel", name]);
            state = "cancelled";
        }
        let finished = self.wait_for_end(name);
        let job = show();
        assert_eq!(job["state"], state, "{job}");
        (job, finished)
    }

    /// Keeps the candidates for a job's steps that its revisions describe.
    fn check_revisions(&mut self, target: Target, job: &Value, candidates: &mut Vec<Steps>) {
        let revisions = job["revisions"].as_array().unwrap();
        let context = format!("{candidates:?} has the revisions {}", job["revisions"]);
        let mut num_steps = 0;
        for revision in revisions {
            assert_eq!(number(&revision["first_step"]), num_steps + 1, "{context}");
            let last_step = number(&revision["last_step"]);
            // An imported revision is known to have trained only its last step.
            let first_index = if revision["imported"] == true {
                last_step - 1
            } else {
                num_steps
            };
            let has_changes = !revision["changes"][0].is_null();
            let known = revision["code"]
                .as_str()
                .and_then(|it| self.trainings.digests.get(it));
            candidates.retain(|steps| {
                let version = steps[last_step - 1];
                let is_edit = steps[..num_steps]
                    .last()
                    .is_some_and(|it| target.differs(*it, version));
                steps[first_index..last_step]
                    .iter()
                    .all(|it| !target.differs(*it, version))
                    && known.is_none_or(|it| *it == version)
                    && (has_changes || !is_edit)
            });
            assert!(!candidates.is_empty(), "{context}");
            if target.trainer == Trainer::Program {
                let digest = text(&revision["code"]).to_owned();
                self.trainings
                    .digests
                    .insert(digest, candidates[0][last_step - 1]);
            }
            num_steps = last_step;
        }
        assert_eq!(num_steps, candidates[0].len(), "{context}");
    }

    /// Keeps the candidates whose fresh run has the result of a completed job.
    fn check_result(&self, target: Target, finished: &Value, candidates: &mut Vec<Steps>) {
        let context = format!("a fresh run of {candidates:?}");
        candidates.dedup();
        let result = match target.trainer {
            Trainer::Model => {
                let hashes = parse_hashes(finished);
                candidates.retain(|steps| model_hashes(steps) == hashes);
                format!("{hashes:?}")
            }
            Trainer::Program => {
                let export = self.projects.version(target.project, target.trainer).export;
                let file = format!("weights-{export}-{}.json", candidates[0].len());
                let json = self.download(&target.folder(), target.trainer.name(), &file);
                let weights: Vec<f64> = serde_json::from_str(&json).unwrap();
                candidates.retain(|steps| program_weights(target.project, steps) == weights);
                json
            }
        };
        assert!(
            !candidates.is_empty(),
            "{target:?} has the result {result}, unlike {context}"
        );
    }

    /// Checks that a submission which trained no step has reported the edits since the last one.
    fn check_untrained(
        &self,
        target: Target,
        job: &Value,
        submitted: &Output,
        candidates: &[Steps],
    ) {
        let version = self.projects.version(target.project, target.trainer);
        let mut trained_with = candidates.iter().map(|steps| *steps.last().unwrap());
        if !trained_with.clone().all(|it| target.differs(it, version)) {
            return;
        }
        if String::from_utf8_lossy(&submitted.stderr).contains("running the code after its loop") {
            let is_harmless = trained_with.any(|it| it.training == version.training);
            return assert!(is_harmless, "an edited loss has run again: {submitted:?}");
        }
        if target.trainer == Trainer::Model {
            return assert!(
                warns(submitted, target.edited()),
                "old weights without a warning: {submitted:?}"
            );
        }
        let waited = self
            .site
            .try_run_in(&target.folder(), USER, &["wait", target.trainer.name()]);
        // A log that has lost a revision cannot compare its files.
        let edited = if self.has_lost_log {
            "changed"
        } else {
            target.edited()
        };
        assert!(
            warns(&waited, edited),
            "old weights without a warning: {waited:?}"
        );
        assert!(!job["untrained_changes"][0].is_null(), "{job}");

        let revisions = job["revisions"].as_array().unwrap();
        let has_digests = !self.has_lost_log && revisions.iter().all(|it| it["imported"] == false);
        if has_digests && self.had_completed(job) {
            assert!(warns(submitted, edited), "{submitted:?}");
            let is_harmless = trained_with.any(|it| it.training == version.training);
            assert!(
                is_harmless,
                "an edited loss has received the old weights: {submitted:?}"
            );
        }
    }

    /// Whether the submission before the last one of a job had completed as well.
    fn had_completed(&self, job: &Value) -> bool {
        let events = self.site.json(&["logs", text(&job["job"]), "--events"]);
        let mut ends = events.iter().filter(|event| event["event"] == "finished");
        ends.nth_back(1)
            .is_some_and(|event| event["state"] == "completed")
    }
}

fn number(value: &Value) -> usize {
    usize::try_from(value.as_u64().unwrap()).unwrap()
}

fn is_refusal(output: &Output, expected: &str) -> bool {
    output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(expected)
}

fn warns(output: &Output, expected: &str) -> bool {
    let messages = String::from_utf8_lossy(&output.stderr);
    messages
        .lines()
        .any(|line| line.starts_with("warning") && line.contains(expected))
}
