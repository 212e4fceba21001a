//! The project and the code of a local run: checks them against the job in its directory, and records
//! them there.

use std::fs;
use std::path::{Path, PathBuf};

use muster_client::Client;
use muster_cluster::job::JobKind;
use muster_cluster::job::source::{CODE, Source};
use muster_runs::failure::Failure;
use muster_runs::input_record::RecordStore;
use muster_runs::job_record::JobRecord;
use muster_runs::past_runs;
use muster_runs::project::claim::Claim;
use muster_runs::project::{Project, Relation};
use muster_runs::request::JobRequest;
use muster_runs::review::{Action, Changes, Reviewer};
use muster_runs::sources::Sources;

/// Refuses to continue or replace the run of another project. A job resumes from any project with
/// which it shares its `checkpoint.folder`.
pub(crate) fn check_project(
    request: &JobRequest,
    folder: &Path,
    name_option: &str,
) -> Result<(), Failure> {
    if request.takes_over || request.branch.is_some() {
        return Ok(());
    }
    let Some((recorded, relation)) = request.claim.compare(folder) else {
        return Ok(());
    };
    let name = request.job.spec.name.as_str();
    let events = past_runs::events_in(folder, name);
    if relation == Relation::Same || events.is_none() {
        return Ok(());
    }
    let saved = events.and_then(|events| past_runs::checkpoint_folder(&events));
    let saved = saved.as_deref().and_then(Path::parent);
    let requested = request.job.spec.checkpoint.folder.as_deref();
    let is_shared = requested.zip(saved).is_some_and(|(requested, saved)| {
        let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        resolve(requested) == resolve(saved)
    });
    if is_shared && !request.is_fresh {
        return Ok(());
    }
    Err(recorded.project.refusal(name, name_option))
}

/// Records the project of a run in its directory. A fork belongs to that of its parent.
pub(crate) fn claim(request: &JobRequest, folder: &Path) {
    let claim = match &request.branch {
        None => Some(request.claim.clone()),
        Some(_) if Claim::read(folder).is_some() => None,
        Some(branch) => Project::from_source(&branch.source).map(Claim::of_project),
    };
    // If the directory is not writable, the run reports the error later.
    let _ = claim.map(|claim| claim.write(folder));
}

/// The code with which a local run is submitted.
#[derive(Debug, Default)]
pub(crate) struct Revision {
    pub(crate) source: Source,
    pub(crate) changes: Changes,
    sources: Option<Sources>,
    /// Whether the job had no checkpoint to compare with.
    is_new: bool,
    /// The copy of the code that this run has saved.
    new_archive: Option<PathBuf>,
}

impl Revision {
    /// Compares the program with the job that it continues, if any. Saves its code, and starts its
    /// input record.
    pub(crate) async fn prepare(
        request: &JobRequest,
        sources: Option<Sources>,
        client: &Client,
        folder: &Path,
    ) -> Result<Self, Failure> {
        let spec = &request.job.spec;
        let mut revision = Self {
            changes: Changes::of_new_job(sources.as_ref()),
            sources,
            ..Self::default()
        };
        let is_recorded = matches!(spec.kind(), JobKind::Run | JobKind::Groups);
        let store = is_recorded.then(|| RecordStore::of_local_run(folder));
        if let Some(branch) = &request.branch {
            revision.source = branch.source_with_record(store.as_ref(), spec);
        } else {
            let job = Box::pin(JobRecord::fetch(spec.name.as_str(), client, Some(folder))).await;
            match job.ok().filter(|job| job.checkpoint_step() > 0) {
                Some(job) => {
                    job.prune_input_records();
                    let mut reviewer = Reviewer::default();
                    let review =
                        reviewer.review(&job, spec, revision.sources.as_ref(), request.reruns);
                    revision.changes = Box::pin(review).await?;
                }
                None => revision.is_new = true,
            }
            revision.source = request.claim.to_source();
            revision.source.extend(revision.changes.code.clone());
            if let Action::Skip { .. } = revision.changes.action {
                claim(request, folder);
                return Ok(revision);
            }
            let record = revision.changes.start_record(store.as_ref(), spec);
            revision.source.extend(record);
        }
        claim(request, folder);
        if let Some((sources, digest)) = revision.sources.as_ref().zip(revision.source.get(CODE)) {
            match sources.save(folder, digest) {
                Ok(path) => revision.new_archive = path,
                Err(error) => {
                    tracing::warn!("cannot save the program's code for `muster replay`: {error}");
                }
            }
        }
        Ok(revision)
    }

    /// Reports the changes since the checkpoint that a new job has found, and resumes from.
    pub(crate) async fn review_imported(&self, job: &str, client: &Client, folder: &Path) {
        if self.is_new
            && let Ok(job) = Box::pin(JobRecord::fetch(job, client, Some(folder))).await
        {
            Box::pin(Reviewer::default().review_imported(&job, self.sources.as_ref())).await;
        }
    }

    /// Deletes the saved code if the job has ended without training a step with it.
    pub(crate) async fn discard_unless_trained(&mut self, job: &str, client: &Client) {
        let Some(archive) = self.new_archive.take() else {
            return;
        };
        let digest = self.source.get(CODE);
        let view = Box::pin(client.job(job)).await;
        if view.is_ok_and(|view| view.revisions.iter().all(|it| Some(&it.code) != digest)) {
            let _ = fs::remove_file(archive);
        }
    }
}
