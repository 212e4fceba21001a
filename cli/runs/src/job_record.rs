//! Opens a job without changing it, on a cluster or as a local run that has ended.
//!
//! `steps` collects the job's step records, `revisions` finds what computed each step, `code`
//! unpacks its program, and `text` rebuilds its job file.

mod code;
mod revisions;
mod steps;
mod text;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_client::{Client, json};
use muster_cluster::job::JobSpec;
use muster_cluster::state::Revision;
use muster_coordinator::StoredJob;
use muster_proto::event::Event;
use muster_proto::{convert, v1};

use crate::failure::Failure;
use crate::input_record::{InputRecord, RecordStore};
use crate::stored_run::StoredRun;

pub use code::Code;
pub(crate) use revisions::Span;
pub use steps::StepRecord;

/// The stored facts about one job.
#[derive(Debug)]
pub struct JobRecord {
    pub name: String,
    pub place: Place,
    /// The job as last submitted. A cluster masks the variables that look like secrets.
    pub spec: JobSpec,
    /// The versions of the job that trained its steps. An earlier release reports none.
    pub revisions: Vec<Revision>,
    pub ledger: v1::LedgerReply,
    pub view: v1::JobView,
    /// The job's directory, if it is a local run, whether or not it is running.
    pub folder: Option<PathBuf>,
}

/// The source of a job's record.
#[derive(Debug)]
pub enum Place {
    /// A running coordinator, which may be that of a local run.
    Cluster(Client),
    /// The directory of a local run that has ended or was killed.
    Local(PathBuf),
}

impl JobRecord {
    /// Opens a local run from its files.
    ///
    /// # Errors
    /// Returns an error if the run's log cannot be read.
    pub fn read(run: &StoredRun) -> Result<Self, Failure> {
        let place = Place::Local(run.folder.clone());
        Ok(Self::new(run.read()?, place, Some(run.folder.clone())))
    }

    /// Opens a cluster's job. `folder` is its directory if the cluster is that of a local run.
    ///
    /// # Errors
    /// Returns an error if the coordinator does not answer, or refuses the request, or if this
    /// build cannot read the job.
    pub async fn fetch(
        name: &str,
        client: &Client,
        folder: Option<&Path>,
    ) -> Result<Self, Failure> {
        let job = Box::pin(fetch(name, client)).await?;
        let place = Place::Cluster(client.clone());
        Ok(Self::new(job, place, folder.map(Path::to_owned)))
    }

    fn new(job: StoredJob, place: Place, folder: Option<PathBuf>) -> Self {
        Self {
            name: job.view.job.clone(),
            place,
            spec: job.spec,
            revisions: job.revisions,
            ledger: job.ledger,
            view: job.view,
            folder,
        }
    }

    /// Passes each of the job's events to `visit`, oldest first.
    ///
    /// # Errors
    /// Returns an error if the events cannot be read.
    pub async fn events(&self, mut visit: impl FnMut(Event)) -> Result<(), Failure> {
        match &self.place {
            Place::Cluster(client) => {
                let mut events = client.events(&self.name, 0, false);
                while let Some(record) = events.next().await? {
                    json::event(&record).into_iter().for_each(&mut visit);
                }
            }
            Place::Local(folder) => {
                for record in StoredRun::new(&self.name, folder).events()? {
                    json::event(&record?).into_iter().for_each(&mut visit);
                }
            }
        }
        Ok(())
    }

    /// Returns the records of the steps that were not rolled back, by step.
    ///
    /// # Errors
    /// Returns an error if the events cannot be read.
    pub async fn steps(&self) -> Result<BTreeMap<u64, StepRecord>, Failure> {
        let mut effective = steps::EffectiveSteps::default();
        self.events(|event| effective.add(&event)).await?;
        Ok(effective.records)
    }

    /// Returns the folder with the job's input records, if this machine has it.
    #[must_use]
    pub fn record_store(&self) -> Option<RecordStore> {
        match &self.folder {
            Some(folder) => Some(RecordStore::of_local_run(folder)),
            None => RecordStore::of_submitted_job(&self.spec.table().source()),
        }
    }

    /// Returns the record of what the program has read in one of the job's submissions, if any.
    #[must_use]
    pub fn input_record(&self, submission: &JobSpec) -> Option<InputRecord> {
        self.record_store()?.read(submission.table())
    }

    /// Deletes the input records that the job no longer needs. It must not be running.
    pub fn prune_input_records(&self) {
        let tables = Vec::from_iter(self.revisions.iter().map(|it| it.spec.table()));
        if let Some(store) = self.record_store() {
            store.prune(self.spec.table(), &tables);
        }
    }

    /// Returns the numerics class of the world that last computed a step.
    #[must_use]
    pub fn class_at(&self, step: u64) -> Option<&v1::NumericsClass> {
        let worlds = &self.ledger.worlds;
        let world = worlds.iter().rfind(|world| world.first_step < step);
        world.or(worlds.first())?.class.as_ref()
    }

    /// Returns the text of a job file with the settings of one of the job's revisions, and absolute
    /// paths.
    pub(crate) fn job_text(&self, revision: &JobSpec) -> Result<String, Failure> {
        let secrets = revision.table().secret_variables();
        let masked = Vec::from_iter(secrets.into_iter().map(|(name, _)| name));
        if matches!(self.place, Place::Cluster(_)) && !masked.is_empty() {
            return Err(Failure::bad_input(format!(
                "the cluster does not reveal {} in program.variables of job {}; submit the job \
                 again with --secret instead",
                masked.join(", "),
                self.name
            )));
        }
        text::rebuild(revision).map_err(|reason| {
            Failure::bad_input(format!(
                "this build cannot reproduce the settings of job {}; use the build that ran it: \
                 {reason}",
                self.name
            ))
        })
    }

    /// Returns the code that a revision of the job's program ran in a history, if it was stored.
    ///
    /// # Errors
    /// Returns an error if the stored code cannot be fetched or unpacked.
    pub async fn code(&self, revision: &JobSpec, history: u64) -> Result<Option<Code>, Failure> {
        let code = match (&self.folder, &self.place) {
            (None, Place::Cluster(client)) => {
                Box::pin(Code::download(&self.name, revision, client)).await
            }
            _ => {
                let archive = self.archive(revision, history);
                let record = self.input_record(revision);
                let read = |path: PathBuf| Code::read(revision, &path, record.as_ref());
                archive.map(read).transpose()
            }
        };
        code.map_err(|error| {
            Failure::bad_input(format!("cannot get the code of job {}: {error}", self.name))
        })
    }
}

async fn fetch(name: &str, client: &Client) -> Result<StoredJob, Failure> {
    let view = client.job(name).await?;
    let ledger = client.ledger_with_arguments(name).await?;
    let unknown =
        |error| Failure::bad_input(format!("job {name}: {error}; use the coordinator's build"));
    let spec = convert::job_from_proto(ledger.job_spec.clone().unwrap_or_default());
    let revisions = ledger.revisions.iter().cloned().map(Revision::try_from);
    Ok(StoredJob {
        spec: spec.map_err(unknown)?,
        revisions: revisions.collect::<Result<_, _>>().map_err(unknown)?,
        view,
        ledger,
        files: None,
    })
}
