//! The output of a finished `muster train --json`, with helpers to query its events.
//!
//! Each new world emits a `generation` event.

use std::process::ExitStatus;

use serde_json::Value;

use crate::sandbox::{Sandbox, list_processes};

/// The exit status of a `muster train --json`, and everything that it printed.
#[derive(Debug)]
pub struct TrainOutcome {
    /// The exit status of the root process.
    pub status: ExitStatus,
    /// The lines of stdout, parsed as JSON.
    pub events: Vec<Value>,
    /// The contents of stderr.
    pub stderr: String,
}

impl TrainOutcome {
    /// Checks that the run exited with code 0, and that no process of its sandbox is still running.
    ///
    /// # Panics
    /// Panics if either check fails, with the run's output or the remaining processes.
    pub fn assert_completed(&self, sandbox: &Sandbox, description: &str) {
        let Self { events, stderr, .. } = self;
        let code = self.status.code();
        assert_eq!(code, Some(0), "{description}\n{events:#?}\n{stderr}");
        let remaining = list_processes(sandbox);
        assert!(
            remaining.is_empty(),
            "{description}: processes still running: {remaining:?}"
        );
    }

    /// Returns the `finished` event.
    ///
    /// # Panics
    /// Panics with the run's output if there is no such event.
    #[must_use]
    pub fn final_event(&self) -> &Value {
        let final_event = self
            .events
            .iter()
            .rev()
            .find(|event| event["event"] == "finished");
        final_event
            .unwrap_or_else(|| panic!("no `finished` event: {:#?}\n{}", self.events, self.stderr))
    }

    /// Returns the job's final state, such as `completed`.
    ///
    /// # Panics
    /// As for [`final_event`](Self::final_event).
    #[must_use]
    pub fn state(&self) -> &str {
        self.final_event()["state"].as_str().unwrap_or_default()
    }

    /// Returns the hashes of the parameters, the optimizer state and the samples read. They must be
    /// equal for any two runs of a job.
    ///
    /// # Panics
    /// As for [`final_event`](Self::final_event).
    #[must_use]
    #[track_caller]
    pub fn hashes(&self) -> [String; 3] {
        parse_hashes(self.final_event())
    }

    /// Returns the step numbers of the `step` events, in order.
    #[must_use]
    pub fn steps(&self) -> Vec<u64> {
        let steps = self.events_of_kind("step");
        steps.filter_map(|event| event["step"].as_u64()).collect()
    }

    /// Returns the run's distinct history ids, in order. The id increases at each rollback.
    #[must_use]
    pub fn histories(&self) -> Vec<u64> {
        let worlds = self.events_of_kind("generation");
        let mut histories: Vec<u64> = worlds
            .filter_map(|world| world["history"].as_u64())
            .collect();
        histories.dedup();
        histories
    }

    /// Returns the events of one kind.
    pub fn events_of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.events
            .iter()
            .filter(move |event| event["event"] == kind)
    }
}

/// Returns the hashes in a `finished` event. They must be equal for any two runs of a job.
///
/// # Panics
/// Panics if a hash is missing.
#[must_use]
#[track_caller]
pub fn parse_hashes(final_event: &Value) -> [String; 3] {
    // The hashes of the parameters, the optimizer state and the samples read.
    ["arena_hash", "optimizer_hash", "trace"].map(|name| {
        let hash = final_event[name].as_str().unwrap_or_default();
        assert_eq!(hash.len(), 64, "{name}: {final_event:#}");
        hash.to_owned()
    })
}
