//! The job that is rewound or forked, and the checks that its state at a step can be restored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_client::Client;
use muster_cluster::job::secrets::is_digest;
use muster_cluster::job::{Affects, JobSpec, Override, is_url, keys};
use muster_data::DataSpec;
use muster_job::{JobFile, PreparedJob};
use muster_program::jobs::string_array;
use muster_proto::v1;

use super::revision::Continuation;
use crate::failure::Failure;
use crate::job_record::{JobRecord, Place, StepRecord};
use crate::notice;
use crate::replay::inputs::check_start;
use crate::replay::{Request, replay};

/// A job of the user's, and the step after which it or its fork continues.
#[derive(Debug)]
pub struct Source {
    pub job: JobRecord,
    pub step: u64,
    /// The parent of the directories of local runs.
    pub runs_dir: PathBuf,
    pub(super) continuation: Continuation,
    records: BTreeMap<u64, StepRecord>,
    is_local: bool,
    allows_changes: bool,
    allows_start: bool,
}

/// The step after which a job continues, and the means that the user allows for that.
#[derive(Debug)]
pub struct Start {
    pub step: u64,
    /// Whether the job is a local run, even if its coordinator is running.
    pub is_local: bool,
    /// The parent of the directories of local runs.
    pub runs_dir: PathBuf,
    /// Whether the job may continue with the program's current code and data.
    pub allows_changes: bool,
    /// Whether the job may be recomputed from its first step.
    pub allows_start: bool,
}

impl Source {
    /// Checks that the user may continue `job`, and chooses the code with which it does.
    ///
    /// # Errors
    /// Returns an error if the job is a torchrun script or another user's, or its records cannot be
    /// read.
    pub async fn open(job: JobRecord, start: Start) -> Result<Self, Failure> {
        let Start {
            step,
            is_local,
            runs_dir,
            allows_changes,
            allows_start,
        } = start;
        let name = job.name.as_str();
        let refuse = |problem: &str| Err(Failure::bad_input(format!("job {name} {problem}")));
        if job.spec.is_script() {
            return refuse(
                "is a torchrun script, which manages its own checkpoints; train with muster.Run \
                 or a framework adapter",
            );
        }
        // Such coordinators would ignore parts of the request.
        if !job.ledger.records_revisions {
            return refuse("is on a cluster that is too old; upgrade its coordinators");
        }
        if let (Place::Cluster(client), false) = (&job.place, is_local) {
            let login = client.who_am_i().await?.actor;
            let user = login.map_or_else(muster_client::user_name, |actor| actor.name);
            let owner = &job.spec.owner;
            if !owner.is_empty() && *owner != user {
                return refuse(&format!(
                    "belongs to user {owner:?}, and you are {user:?}; only its owner can rewind \
                     or fork it"
                ));
            }
        }
        let records = Box::pin(job.steps()).await?;
        let continuation = Continuation::choose(&job, &records, step, allows_changes);
        let mut continuation = Box::pin(continuation).await?;
        unmask_variables(&mut continuation.spec)?;
        Ok(Self {
            continuation,
            records,
            runs_dir,
            job,
            step,
            is_local,
            allows_changes,
            allows_start,
        })
    }

    /// Returns the job's cluster, unless it is a local run.
    #[must_use]
    pub fn cluster(&self) -> Option<&Client> {
        match &self.job.place {
            Place::Cluster(client) if !self.is_local => Some(client),
            _ => None,
        }
    }

    /// Returns the newest checkpoint up to the step, or `None` for the initial state.
    ///
    /// # Errors
    /// Returns an error if the job cannot continue from the step.
    pub fn checkpoint(&self) -> Result<Option<&v1::Manifest>, Failure> {
        let name = &self.job.name;
        let step = self.step;
        let ledger = &self.job.ledger;
        let saved = || ledger.manifests.iter().map(|manifest| manifest.step);
        // A job may not have recomputed the steps up to its last rewind yet.
        let retained = ledger
            .branches
            .last()
            .and_then(|it| Some(it.branch.as_ref()?.step));
        let Some(last) = self
            .records
            .keys()
            .copied()
            .chain(saved())
            .chain(retained)
            .max()
        else {
            return Err(Failure::bad_input(format!(
                "job {name} has not completed a step; let it train first"
            )));
        };
        let first = saved().min().filter(|_| !self.records.contains_key(&1));
        let first = first.unwrap_or(0);
        let problem = if step > last {
            "has not reached"
        } else if step < first {
            "has no checkpoint at or before"
        } else {
            if !self.allows_start {
                check_start(&self.job, &self.records, step, 0)?;
            }
            return Ok(ledger.manifests.iter().rfind(|it| it.step <= step));
        };
        Err(Failure::bad_input(format!(
            "job {name} {problem} step {step}; choose a step from {first} to {last}"
        )))
    }

    /// Returns the revision with which the job continues.
    #[must_use]
    pub fn spec(&self) -> &JobSpec {
        &self.continuation.spec
    }

    /// Removes the job's skipped steps from that revision, which no override can do.
    pub fn clear_skips(&mut self) {
        self.continuation
            .spec
            .work
            .table
            .remove(keys::train::SKIP_STEPS);
    }

    /// Returns that revision with `overrides`, which must be compatible with the job's state.
    ///
    /// # Errors
    /// Returns an error if the settings are invalid, or incompatible with the state.
    pub fn prepare(&self, overrides: &[Override]) -> Result<PreparedJob, Failure> {
        let name = &self.job.name;
        let table = self.spec().table();
        let text = self.job.job_text(self.spec())?;
        let folder = std::env::current_dir()?;
        let mut file = JobFile::parse(&text, &format!("job {name}"), &folder, name, overrides)?;
        if self.is_local {
            file.ignore_queue();
        }
        let job =
            file.prepare_stored(table.get(keys::built_in::DATA_DIGEST).unwrap_or_default())?;
        let changes = table.changed(job.spec.table());
        if let Some(change) = changes.iter().find(|change| !change.is_resumable()) {
            return Err(Failure::bad_input(format!(
                "{change}, but the state of job {name} depends on it; leave it unchanged, or \
                 start a new job"
            )));
        }
        // A cluster's workers check their own copy of the data.
        if let Ok(data) = DataSpec::from_table(job.spec.table())
            && !is_url(&data.source.to_string_lossy())
            && (self.is_local || data.source.exists())
        {
            muster_data::check_file(&data)?;
        }
        Ok(job)
    }

    /// Whether this machine has to replay the kept steps after `from_step`, because the ranks of
    /// `new` would compute them with other code or settings than the job did.
    #[must_use]
    pub fn needs_replay(&self, from_step: u64, new: &JobSpec) -> bool {
        // The user knows of a change, which may be in the data or in an installed package.
        let may_have_changed = self.allows_changes && self.is_local && new.is_program();
        let spans = self.job.spans(&self.records, from_step, self.step);
        let are_repeated = spans
            .iter()
            .all(|span| self.continuation.repeats(&self.job, span, new));
        from_step < self.step && (may_have_changed || !are_repeated)
    }

    /// Replays steps wherever ranks that start at `from_step` might not repeat the job's results.
    ///
    /// # Errors
    /// Returns an error if a replay fails, or differs from the record.
    pub async fn check_repeatable(&self, from_step: u64) -> Result<(), Failure> {
        let spec = &self.job.spec;
        let ledger = &self.job.ledger;
        let identity = spec.work.identity.as_str();
        let mut later = ledger.manifests.iter().filter(|it| it.step >= from_step);
        let oldest_history = ledger
            .manifests
            .first()
            .map_or(ledger.history, |it| it.history);
        let may_have_other_settings = later
            .any(|it| !["", identity].contains(&it.identity.as_str()))
            || from_step == 0
                && self
                    .records
                    .get(&1)
                    .is_some_and(|it| it.history < oldest_history);
        let step = if may_have_other_settings {
            self.step
        } else if spec.is_program() && (self.is_local || from_step == 0) {
            // A program may have other data, or an initial state without a seed.
            from_step + 1
        } else {
            from_step
        };
        if !self.allows_changes
            && self.step > 0
            && step > from_step
            && self.records.contains_key(&step)
        {
            self.replay_to(step, None).await.map_err(|mut failure| {
                failure.text += "; --allow-changes omits this check";
                failure
            })?;
        }
        if spec.is_program() && from_step == 0 {
            notice::note(
                "the program starts from the beginning; if it resumes from checkpoint files \
                 of its own, turn that off",
            );
        }
        Ok(())
    }

    /// Verifies the steps up to `step`. Returns its checkpoint, if there is a folder to save it in.
    pub(crate) async fn replay_to(
        &self,
        step: u64,
        folder: Option<&Path>,
    ) -> Result<Option<v1::Manifest>, Failure> {
        let request = Request {
            step,
            output_folder: folder.map(Path::to_owned),
            saves_checkpoint: folder.is_some(),
            stops_at_difference: true,
            ..Request::default()
        };
        let replayed = Box::pin(replay(&self.job, &request)).await?;
        // A step after the retained ones only tests the inputs, so it may round differently.
        let is_harmless = step > self.step
            && replayed.inexact_reason.is_some()
            && replayed.differing_samples_step.is_none();
        let Some(difference) = replayed.difference.filter(|_| !is_harmless) else {
            return Ok(replayed.checkpoint);
        };
        let cause = replayed.inexact_reason.as_deref();
        let cause = cause.unwrap_or("its data or settings have changed, or it sets no seed");
        let saved = self
            .job
            .ledger
            .manifests
            .iter()
            .map(|it| it.step.to_string());
        Err(Failure::bad_input(format!(
            "job {} cannot be repeated, because {cause}: {difference}; undo any change, or choose \
             the step of a checkpoint ({})",
            self.job.name,
            saved
                .reduce(|a, b| format!("{a}, {b}"))
                .as_deref()
                .unwrap_or("none")
        )))
    }
}

/// Takes the values that a cluster has masked from the user's environment.
fn unmask_variables(spec: &mut JobSpec) -> Result<(), Failure> {
    let mut entries = spec
        .table()
        .strings(keys::program::VARIABLES)
        .unwrap_or_default();
    let mut is_masked = false;
    for entry in &mut entries {
        let Some((name, _)) = entry.split_once('=').filter(|it| is_digest(it.1)) else {
            continue;
        };
        let value = std::env::var(name).map_err(|_| {
            Failure::bad_input(format!(
                "the cluster does not reveal {name} in the program.variables of job {}; export it \
                 first",
                spec.name
            ))
        })?;
        *entry = format!("{name}={value}");
        is_masked = true;
    }
    if is_masked {
        spec.work.table.set(
            keys::program::VARIABLES,
            string_array(&entries),
            Affects::Steps,
        );
    }
    Ok(())
}
