//! The parts that `muster rewind` and `muster fork` share. Each takes effect with one submission,
//! so an interrupted command has either changed nothing or is complete. See ADR 49.
//!
//! 1. `source` opens the job, and checks that it can continue from the step.
//! 2. `revision` chooses the code that continues, and the steps that must first be replayed.
//! 3. `copy` gives the job its own copy of the checkpoint that it starts from.
//! 4. [`Branch::submit`] submits the job to its cluster, or to that of a local run.
//! 5. `abandoned` marks and lists the checkpoints that a rewind has left.

pub mod abandoned;
pub mod copy;
mod revision;
mod source;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use muster_client::{Client, Error};
use muster_cluster::error_chain;
use muster_cluster::job::JobSpec;
use muster_cluster::job::source as source_keys;
use muster_cluster::state::{FoundCheckpoints, Manifest};
use muster_job::PreparedJob;
use muster_job::checkpoint::{self, Description};
use muster_proto::v1;

use crate::failure::Failure;
use crate::input_record::{Inheritance, RecordStore};
use crate::notice::{self, Notice, WarningKind};
use crate::project::ALIAS;
use crate::review::start_record;

pub use source::{Source, Start};

/// A rewind or a fork that is ready to be submitted.
#[derive(Clone, Debug)]
pub struct Branch {
    request: v1::Branch,
    /// The job's copy of its first checkpoint, unless a rewind starts from one that it has.
    copy: Option<Description>,
    /// The project and the code with which the job continues.
    pub source: source_keys::Source,
    inheritance: Inheritance,
    /// Whether the job waits for the user, instead of starting.
    pub is_held: bool,
    is_json: bool,
}

impl Branch {
    /// Creates the branch that continues `source` as `job`, from the checkpoint of `from_step`. It is
    /// a fork if `job` has another name.
    #[must_use]
    pub fn new(
        source: &Source,
        job: &PreparedJob,
        from_step: u64,
        copy: Option<Description>,
        is_held: bool,
        is_json: bool,
    ) -> Self {
        let parent =
            (job.spec.name != source.job.spec.name.base()).then(|| source.job.name.clone());
        let mut recorded = source.continuation.source.clone();
        let mut inheritance = source.continuation.inheritance.clone();
        if parent.is_some() {
            inheritance.mark_as_foreign();
        } else {
            let alias = source.job.spec.table().source().remove_entry(ALIAS);
            recorded.extend(alias);
        }
        Self {
            request: v1::Branch {
                parent: parent.unwrap_or_default(),
                step: source.step,
                from_step,
                history: source.job.ledger.history,
            },
            copy,
            source: recorded,
            inheritance,
            is_held,
            is_json,
        }
    }

    /// Returns the source of the submission, with a new input record in `store`.
    #[must_use]
    pub fn source_with_record(
        &self,
        store: Option<&RecordStore>,
        spec: &JobSpec,
    ) -> source_keys::Source {
        let mut source = self.source.clone();
        let store = store.filter(|_| spec.is_program());
        source.extend(start_record(store, spec, &self.inheritance));
        source
    }

    /// Submits the job, updates the files beside its checkpoints, and reports the result.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer, or refuses the request.
    pub async fn submit(
        &self,
        client: &Client,
        submit: v1::Submit,
        secrets: BTreeMap<String, Vec<u8>>,
    ) -> Result<v1::SubmitReply, Failure> {
        let is_local = submit.alone;
        let submit = v1::Submit {
            branch: Some(self.request.clone()),
            fresh: false,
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
            copy.settings = copy.settings.with_digested_secrets();
            if let Err(error) = checkpoint::describe(Path::new(&copy.manifest.folder), &copy) {
                notice::warn(WarningKind::Service, &error_chain(&error));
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
        notice::send(Notice::Branched {
            job: &reply.job,
            branch: &self.request,
            abandoned,
            is_json: self.is_json,
        });
        if self.is_held && is_local {
            Box::pin(client.stop(&reply.job, v1::StopReason::Interrupted)).await?;
            notice::status(self.resume_advice());
        } else if self.is_held {
            notice::status(&format!("start it with `muster release {}`", reply.job));
        }
        Ok(reply)
    }

    /// Returns the way to resume a local run. The same command would not.
    #[must_use]
    pub fn resume_advice(&self) -> &'static str {
        if self.request.parent.is_empty() {
            "run the job's original command to resume"
        } else {
            "run the parent's command with the fork's name and changes to resume"
        }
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
