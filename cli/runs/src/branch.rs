//! The parts that `muster rewind` and `muster fork` share. Each takes effect with one submission,
//! so an interrupted command has either changed nothing or is complete. See ADR 49.
//!
//! 1. `source` opens the job, and checks that it can continue from the step.
//! 2. `revision` chooses the code that continues, and the steps that must first be replayed.
//! 3. `copy` gives the job its own copy of the checkpoint that it starts from.
//! 4. `launch` submits the job to its cluster, or runs it on this machine.
//! 5. `abandoned` marks and lists the checkpoints that a rewind has left.

pub(crate) mod abandoned;
pub(crate) mod copy;
mod launch;
mod revision;
mod source;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use muster_client::{Client, Error};
use muster_cluster::error_chain;
use muster_cluster::job::source as source_keys;
use muster_cluster::state::{FoundCheckpoints, Manifest};
use muster_job::checkpoint::{self, Description};
use muster_proto::v1;
use serde_json::json;

use crate::failure::Failure;
use crate::render::output::{eprint_line, print_lines};
pub(crate) use launch::Options;
pub(crate) use source::{Source, Start};

/// A rewind or a fork that is ready to be submitted.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    request: v1::Branch,
    /// The job's copy of its first checkpoint, unless a rewind starts from one that it has.
    copy: Option<Description>,
    /// The project and the code with which the job continues.
    pub(crate) source: source_keys::Source,
    /// Whether the job waits for the user, instead of starting.
    pub(crate) is_held: bool,
    is_json: bool,
}

impl Branch {
    /// Submits the job, updates the files beside its checkpoints, and prints the result.
    pub(crate) async fn submit(
        &self,
        client: &Client,
        submit: v1::Submit,
        secrets: BTreeMap<String, Vec<u8>>,
    ) -> Result<v1::SubmitReply, Failure> {
        let is_local = submit.alone;
        let submit = v1::Submit {
            branch: Some(self.request.clone()),
            fresh: false,
            source: self.source.clone(),
            found: self.copy.as_ref().map(to_found),
            ..submit
        };
        let reply = Box::pin(client.submit_with_secrets(submit, secrets)).await;
        // Without an answer, the job may exist and need the copy.
        if let (Err(Error::Refused { .. }), Some(copy)) = (&reply, &self.copy) {
            remove_copy(&copy.manifest);
        }
        let reply = reply?;
        // Only now may another job of this name find the copy.
        if let Some(mut copy) = self.copy.clone().filter(|it| !is_uploaded(&it.manifest)) {
            copy.settings = copy.settings.with_digested_variables();
            if let Err(error) = checkpoint::describe(Path::new(&copy.manifest.folder), &copy) {
                eprint_line(&format!("warning: {}", error_chain(&error)));
            }
        }
        let ledger = Box::pin(client.ledger(&reply.job)).await.map_err(|error| {
            Failure::failed(format!("job {} was submitted, but {error}", reply.job))
        })?;
        let abandoned = ledger
            .branches
            .last()
            .map_or(&[][..], |it| &it.abandoned[..]);
        abandoned::mark(&ledger, abandoned, reply.step);
        self.print(&reply.job, abandoned);
        if self.is_held && is_local {
            Box::pin(client.stop(&reply.job, v1::StopReason::Interrupted)).await?;
            eprint_line(self.resume_advice());
        } else if self.is_held {
            eprint_line(&format!("start it with `muster release {}`", reply.job));
        }
        Ok(reply)
    }

    /// Returns the way to resume a local run. The same command would not.
    pub(crate) fn resume_advice(&self) -> &'static str {
        if self.request.parent.is_empty() {
            "run the job's original command to resume"
        } else {
            "run the parent's command with the fork's name and changes to resume"
        }
    }

    fn print(&self, job: &str, abandoned: &[v1::Manifest]) {
        let v1::Branch {
            parent,
            step,
            from_step,
            ..
        } = &self.request;
        if self.is_json {
            let result = json!({
                "event": if parent.is_empty() { "rewound" } else { "forked" },
                "job": job,
                "parent": (!parent.is_empty()).then_some(parent),
                "step": step,
                "from_step": from_step,
                "abandoned": abandoned.iter().map(abandoned::to_json).collect::<Vec<_>>(),
            });
            print_lines([result.to_string()]);
            return;
        }
        let mut line = match parent.as_str() {
            "" => format!("job {job} is rewound to step {step}"),
            _ => format!("job {job} is forked from job {parent} at step {step}"),
        };
        if from_step < step {
            line += &format!("; it first recomputes steps {} to {step}", from_step + 1);
        }
        print_lines([line].into_iter().chain(abandoned::lines(abandoned)));
    }
}

/// Whether a copy is on the coordinators, instead of in its folder.
fn is_uploaded(copy: &Manifest) -> bool {
    copy.files.iter().any(|file| !file.holders.is_empty())
}

/// Removes a copy that no job has received. Leftovers are harmless, because nothing describes them.
pub(crate) fn remove_copy(copy: &Manifest) {
    let _ = checkpoint::remove_replaced(copy);
    let _ = fs::remove_dir(&copy.folder);
}

fn to_found(copy: &Description) -> v1::Found {
    v1::Found::from(&FoundCheckpoints {
        settings: copy.settings.clone(),
        manifests: vec![copy.manifest.clone()],
        provenance: copy.provenance.clone(),
    })
}
