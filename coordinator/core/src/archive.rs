//! The archive of ended jobs. Each job is stored as the same protobuf bytes that a snapshot uses.
//!
//! Most jobs in a cluster have ended and are rarely accessed, and the encoded form takes a third of
//! the memory. A job moves back into the cluster state when a log entry refers to it. A job that a
//! client only views is decoded on demand.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::command::ResolveJob;
use muster_cluster::ids::JobName;
use muster_cluster::job::source;
use muster_cluster::state::Job;
use muster_proto::convert::{self, BadMessage};
use muster_proto::v1;

use crate::job_key::JobKey;
use crate::job_progress::JobProgress;
use crate::removed_failures::RemovedFailures;
use crate::retention::FinishedJob;

/// Ended jobs. Clones share the encoded bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Archive {
    jobs: BTreeMap<JobName, ArchivedJob>,
    /// The number of `jobs` by owner and outcome. It has no zeros.
    counts: BTreeMap<(String, v1::OutcomeKind), u64>,
    /// The jobs whose outputs are being stored.
    pub(crate) storing_outputs: BTreeSet<JobName>,
    /// The cluster's removal round; see [`JobKey`]. No removed job had a higher process id.
    pub(crate) removal_round: u64,
    pub(crate) removed_failures: RemovedFailures,
}

/// An ended job in encoded form.
#[derive(Clone, Debug)]
struct ArchivedJob {
    /// An encoded `JobState` message.
    state: Arc<[u8]>,
    /// The size of the job's event file.
    event_bytes: u64,
    ended_ms: u64,
    /// The removal round in which the job was created.
    removal_round: u64,
    /// Whether the cluster's file stores hold the job's checkpoints, or it is storing its outputs.
    /// Stored outputs do not count: most programs have some, so retention would remove none.
    has_copies: bool,
    /// Whether the job has checkpoints and has not completed.
    is_resumable: bool,
    array: Option<JobName>,
    summary: Arc<v1::EndedJobSummary>,
}

/// The facts about an ended job that need no decoding.
#[derive(Clone, Copy)]
pub(crate) struct Listed<'a> {
    pub(crate) name: &'a JobName,
    pub(crate) array: Option<&'a JobName>,
    pub(crate) summary: &'a v1::EndedJobSummary,
}

/// A job and the progress derived from its events.
pub(crate) type JobAndProgress = (Arc<Job>, Arc<JobProgress>);

impl Archive {
    pub(crate) fn insert(&mut self, name: JobName, job: &Job, progress: &JobProgress) {
        let state = job_to_proto(&name, job, progress);
        let archived = ArchivedJob {
            state: convert::encode_job_state(&state).into(),
            event_bytes: progress.num_bytes,
            ended_ms: ended_ms(&state),
            removal_round: progress.removal_round,
            has_copies: has_copies(&state) || job.is_storing_outputs(),
            is_resumable: is_resumable(&state),
            array: job.spec.queue.array.clone(),
            summary: Arc::new(summarize(&state)),
        };
        if job.is_storing_outputs() {
            self.storing_outputs.insert(name.clone());
        }
        self.put(name, archived);
    }

    fn put(&mut self, name: JobName, job: ArchivedJob) {
        self.discard(&name);
        *self.counts.entry(job.count_key()).or_default() += 1;
        self.jobs.insert(name, job);
    }

    fn discard(&mut self, name: &JobName) {
        if let Some(job) = self.jobs.remove(name)
            && let Entry::Occupied(mut count) = self.counts.entry(job.count_key())
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Returns the number of jobs by owner and outcome.
    pub(crate) fn counts(&self) -> &BTreeMap<(String, v1::OutcomeKind), u64> {
        &self.counts
    }

    /// Decodes an archived job, or returns `None` if it is not in the archive. The first release
    /// stored jobs as text, and `resolve_job` parses that text.
    ///
    /// # Errors
    /// Returns an error if the job was encoded by an incompatible version.
    pub(crate) fn get(
        &self,
        name: &JobName,
        resolve_job: &ResolveJob,
    ) -> Result<Option<JobAndProgress>, BadMessage> {
        let job = self.jobs.get(name).map(|job| job.decode(resolve_job));
        job.transpose()
    }

    /// Removes a job from the archive and returns it.
    ///
    /// # Errors
    /// Returns an error if the job was encoded by an incompatible version. The job then stays in
    /// the archive.
    pub(crate) fn remove(
        &mut self,
        name: &JobName,
        resolve_job: &ResolveJob,
    ) -> Result<Option<JobAndProgress>, BadMessage> {
        let job = self.get(name, resolve_job)?;
        self.discard(name);
        self.storing_outputs.remove(name);
        Ok(job)
    }

    /// Removes jobs permanently, each unless it was submitted again after the given end time. An
    /// array is removed whole or not at all. Returns whether any job was removed.
    pub(crate) fn forget(
        &mut self,
        jobs: &BTreeMap<JobName, u64>,
        open_arrays: &BTreeSet<&JobName>,
    ) -> bool {
        // The newest process id of each job to remove.
        let mut expired = BTreeMap::new();
        for (name, ended_ms) in jobs {
            let job = self.jobs.get(name).filter(|job| !job.has_copies);
            let state = job.and_then(|job| convert::decode_job_state(&job.state).ok());
            // Replicas may derive different end times for a job of an earlier build, but they
            // agree on the time of its submission.
            if let Some(state) = state.filter(|state| state.submitted_ms <= *ended_ms) {
                expired.insert(name, state.newest_process);
            }
        }
        let mut kept_arrays: BTreeSet<&JobName> = open_arrays.iter().copied().collect();
        for (name, job) in &self.jobs {
            kept_arrays.extend(job.array.as_ref().filter(|_| !expired.contains_key(name)));
        }
        expired.retain(|name, _| {
            let array = self.jobs.get(*name).and_then(|job| job.array.as_ref());
            array.is_none_or(|array| !kept_arrays.contains(array))
        });
        let Some(&newest_process) = expired.values().max() else {
            return false;
        };
        for name in expired.into_keys() {
            self.discard(name);
        }
        self.removal_round = newest_process.max(self.removal_round + 1);
        true
    }

    pub(crate) fn removal_round_of(&self, name: &JobName) -> Option<u64> {
        self.jobs.get(name).map(|job| job.removal_round)
    }

    pub(crate) fn finished_jobs(&self) -> impl Iterator<Item = FinishedJob> {
        self.jobs.iter().map(|(name, job)| FinishedJob {
            key: job.key(name),
            ended_ms: job.ended_ms,
            num_bytes: job.state.len() as u64 + job.event_bytes,
            has_copies: job.has_copies,
            is_resumable: job.is_resumable,
            array: job.array.clone(),
            is_followed: false,
        })
    }

    /// Iterates over the jobs in the arrays with this name, of all users.
    pub(crate) fn members_of(&self, array: &JobName) -> impl Iterator<Item = &JobName> {
        let jobs = self.jobs.iter();
        let members = jobs.filter(move |(_, job)| job.array.as_ref() == Some(array));
        members.map(|(name, _)| name)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &JobName> {
        self.jobs.keys()
    }

    /// Iterates over the jobs, sorted by name.
    pub(crate) fn list(&self) -> impl Iterator<Item = Listed<'_>> {
        self.jobs.iter().map(|(name, job)| job.listed(name))
    }

    pub(crate) fn listed(&self, name: &JobName) -> Option<Listed<'_>> {
        let (name, job) = self.jobs.get_key_value(name)?;
        Some(job.listed(name))
    }

    /// Returns the size of each job's event file.
    pub(crate) fn event_bytes(&self) -> impl Iterator<Item = (JobKey, u64)> {
        let jobs = self.jobs.iter();
        jobs.map(|(name, job)| (job.key(name), job.event_bytes))
    }

    /// Returns the jobs as snapshot messages, sorted by name.
    pub(crate) fn to_proto(&self) -> impl Iterator<Item = v1::EndedJob> {
        self.jobs.iter().map(|(name, job)| v1::EndedJob {
            name: name.to_string(),
            state: job.state.to_vec(),
            is_storing_outputs: self.storing_outputs.contains(name),
            event_bytes: job.event_bytes,
            ended_ms: job.ended_ms,
            removal_round: job.removal_round,
            has_copies: job.has_copies,
            is_resumable: job.is_resumable,
            array: job.array.as_ref().map(ToString::to_string),
            summary: Some(v1::EndedJobSummary::clone(&job.summary)),
        })
    }

    /// Adds a job from a snapshot. Decoding can wait until the job is accessed, because the
    /// snapshot file was already verified against its hash.
    pub(crate) fn insert_encoded(&mut self, mut job: v1::EndedJob) -> Result<(), BadMessage> {
        if job.is_storing_outputs {
            self.storing_outputs.insert(convert::job_name(&job.name)?);
        }
        // Earlier builds stored no summary. An undecodable job is kept forever.
        if job.ended_ms == 0 {
            let state = convert::decode_job_state(&job.state);
            job.is_resumable = state.as_ref().is_ok_and(is_resumable);
            (job.ended_ms, job.has_copies) =
                state.map_or((0, true), |state| (ended_ms(&state), has_copies(&state)));
        }
        let summary = job.summary.unwrap_or_else(|| {
            convert::decode_job_state(&job.state).map_or_default(|state| summarize(&state))
        });
        let archived = ArchivedJob {
            summary: Arc::new(summary),
            state: job.state.into(),
            event_bytes: job.event_bytes,
            ended_ms: job.ended_ms,
            removal_round: job.removal_round,
            has_copies: job.has_copies,
            is_resumable: job.is_resumable,
            array: job.array.as_deref().map(convert::job_name).transpose()?,
        };
        self.put(convert::job_name(&job.name)?, archived);
        Ok(())
    }
}

impl ArchivedJob {
    fn count_key(&self) -> (String, v1::OutcomeKind) {
        (self.summary.owner.clone(), self.summary.outcome())
    }

    fn listed<'a>(&'a self, name: &'a JobName) -> Listed<'a> {
        Listed {
            name,
            array: self.array.as_ref(),
            summary: &self.summary,
        }
    }

    fn key(&self, name: &JobName) -> JobKey {
        JobKey {
            name: name.clone(),
            removal_round: self.removal_round,
        }
    }

    fn decode(&self, resolve_job: &ResolveJob) -> Result<JobAndProgress, BadMessage> {
        let mut state = convert::decode_job_state(&self.state)?;
        let progress = state.progress.take().unwrap_or_default();
        let (_, job) =
            convert::job_from_snapshot(state, &|submission| resolve_job(submission, None))?;
        Ok((Arc::new(job), Arc::new(JobProgress::from_proto(progress))))
    }
}

fn summarize(job: &v1::JobState) -> v1::EndedJobSummary {
    let spec = job.job_spec.as_ref();
    let source_value = |key: &str| {
        let entries = &spec?.table.as_ref()?.entries;
        let entry = entries.get(&format!("{}{key}", source::PREFIX))?;
        Some(entry.text.clone())
    };
    // The first release stored only the submission.
    let submitter = job.submission.as_ref().map(|it| &it.owner);
    let owner = spec.map(|it| &it.owner).or(submitter);
    v1::EndedJobSummary {
        owner: owner.cloned().unwrap_or_default(),
        outcome: job.outcome.as_ref().map_or(0, |outcome| outcome.kind),
        submitted_ms: job.submitted_ms,
        sweep: source_value(source::SWEEP),
        alias: source_value(source::ALIAS),
    }
}

/// Returns the time at which a job ended. For a job of an earlier build, this is the time of its
/// last event or, if that is unknown too, of its last world.
fn ended_ms(job: &v1::JobState) -> u64 {
    let recorded = job.queue.as_ref().and_then(|queue| queue.ended_ms);
    let event_s = || job.progress.as_ref()?.goodput.as_ref()?.ended_s;
    let ended_ms = recorded
        .or_else(|| Some((event_s()? * 1000.0).round() as u64))
        .or_else(|| Some(job.ledger.last()?.stamp_ms));
    ended_ms.unwrap_or_default().max(job.submitted_ms)
}

/// Whether any checkpoint file of a job is in the cluster's file stores.
fn has_copies(job: &v1::JobState) -> bool {
    let previous = job.previous_checkpoints.iter();
    let manifests = (previous.flat_map(|found| &found.manifests)).chain(&job.manifests);
    let mut files = manifests.flat_map(|manifest| &manifest.files);
    files.any(|file| !file.holders.is_empty())
}

/// Whether a job has checkpoints and has not completed.
fn is_resumable(job: &v1::JobState) -> bool {
    let kind = job.outcome.as_ref().map(|outcome| outcome.kind);
    kind != Some(v1::OutcomeKind::Completed as i32)
        && (!job.manifests.is_empty() || job.previous_checkpoints.is_some())
}

/// Converts a job to its snapshot message.
pub(crate) fn job_to_proto(name: &JobName, job: &Job, progress: &JobProgress) -> v1::JobState {
    v1::JobState {
        progress: Some(progress.to_proto()),
        ..convert::job_to_snapshot(name, job)
    }
}
