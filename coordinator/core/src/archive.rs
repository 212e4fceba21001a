//! The archive of ended jobs. Each job is stored as the same protobuf bytes that a snapshot uses.
//!
//! Most jobs in a cluster have ended and are rarely accessed, and the encoded form takes a third of
//! the memory. A job moves back into the cluster state when a log entry refers to it. A job that a
//! client only views is decoded on demand.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::command::ResolveJob;
use muster_cluster::ids::JobName;
use muster_cluster::state::Job;
use muster_proto::convert::{self, BadMessage};
use muster_proto::v1;

use crate::job_progress::JobProgress;

/// Ended jobs. Clones share the encoded bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Archive {
    jobs: BTreeMap<JobName, ArchivedJob>,
}

/// An ended job in encoded form.
#[derive(Clone, Debug)]
struct ArchivedJob {
    /// An encoded `JobState` message.
    state: Arc<[u8]>,
    /// The size of the job's event file.
    event_bytes: u64,
}

/// A job and the progress derived from its events.
pub(crate) type JobAndProgress = (Arc<Job>, Arc<JobProgress>);

impl Archive {
    pub(crate) fn insert(&mut self, name: JobName, job: &Job, progress: &JobProgress) {
        let state = job_to_proto(&name, job, progress);
        let archived = ArchivedJob {
            state: convert::encode_job_state(&state).into(),
            event_bytes: progress.num_bytes,
        };
        self.jobs.insert(name, archived);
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
        self.jobs.remove(name);
        Ok(job)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &JobName> {
        self.jobs.keys()
    }

    /// Returns the size of each job's event file.
    pub(crate) fn event_bytes(&self) -> impl Iterator<Item = (&JobName, u64)> {
        self.jobs.iter().map(|(name, job)| (name, job.event_bytes))
    }

    /// Returns the jobs as snapshot messages, sorted by name.
    pub(crate) fn to_proto(&self) -> impl Iterator<Item = v1::EndedJob> {
        self.jobs.iter().map(|(name, job)| v1::EndedJob {
            name: name.to_string(),
            state: job.state.to_vec(),
            event_bytes: job.event_bytes,
            ended_ms: 0,
        })
    }

    /// Adds a job from a snapshot. Decoding can wait until the job is accessed, because the
    /// snapshot file was already verified against its hash.
    pub(crate) fn insert_encoded(&mut self, job: v1::EndedJob) -> Result<(), BadMessage> {
        let archived = ArchivedJob {
            state: job.state.into(),
            event_bytes: job.event_bytes,
        };
        self.jobs.insert(convert::job_name(&job.name)?, archived);
        Ok(())
    }
}

impl ArchivedJob {
    fn decode(&self, resolve_job: &ResolveJob) -> Result<JobAndProgress, BadMessage> {
        let mut state = convert::decode_job_state(&self.state)?;
        let progress = state.progress.take().unwrap_or_default();
        let (_, job) =
            convert::job_from_snapshot(state, &|submission| resolve_job(submission, None))?;
        Ok((Arc::new(job), Arc::new(JobProgress::from_proto(progress))))
    }
}

/// Converts a job to its snapshot message.
pub(crate) fn job_to_proto(name: &JobName, job: &Job, progress: &JobProgress) -> v1::JobState {
    v1::JobState {
        progress: Some(progress.to_proto()),
        ..convert::job_to_snapshot(name, job)
    }
}
