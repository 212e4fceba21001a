//! Reads a job from the data directories of coordinators that are not running.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use muster_cluster::command::ResolveJob;
use muster_cluster::ids::JobName;
use muster_cluster::job::JobSpec;
use muster_cluster::state::Revision;
use muster_coordinator_core::catalog::{Catalog, CatalogEntry};
use muster_coordinator_core::consensus::Recovered;
use muster_coordinator_core::coordinator::{GENESIS_INDEX, Options};
use muster_coordinator_core::{Arguments, Coordinator, Output};
use muster_proto::v1;

use crate::bootstrap::BootstrapError;
use crate::error::Error;
use crate::identity::Identity;
use crate::snapshots;
use crate::store::Store;

/// A job as a restarted coordinator would report it.
#[derive(Debug)]
pub struct StoredJob {
    /// The job as last submitted, with the values of its variables.
    pub spec: JobSpec,
    /// The versions of the job that trained its steps, also with the values of their variables.
    pub revisions: Vec<Revision>,
    /// The job's status.
    pub view: v1::JobView,
    /// The job's worlds and checkpoints.
    pub ledger: v1::LedgerReply,
    /// The job's folders. Only [`read_stored_job`] knows them.
    pub files: Option<CatalogEntry>,
}

/// Reads a job from the most advanced log among `members`, the data directories of one group.
/// `checkpoints` is the group's default checkpoint folder. Only `scratch` is written to.
///
/// # Errors
/// Returns an error if a log or its snapshot cannot be read.
pub fn read_stored_job(
    name: &JobName,
    members: &[PathBuf],
    checkpoints: &Path,
    scratch: &Path,
    resolve_job: &ResolveJob,
) -> Result<Option<StoredJob>, Error> {
    let mut logs = Vec::new();
    for (number, data) in members.iter().enumerate() {
        if let Some(identity) = Identity::read(data).map_err(BootstrapError::from)? {
            // Opening a store locks and repairs it.
            let path = data.join("log");
            let copy = scratch.join(number.to_string());
            copy_folder(&path, &copy).map_err(|source| Error::Io { path, source })?;
            logs.push((data, identity, Store::open(&copy)?.1));
        }
    }
    let newest = logs.into_iter().max_by_key(|(.., log)| last_entry(log));
    let Some((data, identity, mut log)) = newest else {
        return Ok(None);
    };
    // The stored commit index lags behind. As leader, this member would commit all of its entries.
    log.hard_state.commit = last_entry(&log).1;
    let load = || snapshots::load(&data.join("snapshots"), log.start.index, resolve_job);
    let snapshot = (log.start.index > GENESIS_INDEX).then(load).transpose()?;
    let checkpoints = checkpoints.display().to_string();
    let options = Options {
        id: identity.id,
        address: String::new(),
        store_id: identity.store_id,
        cluster_id: identity.cluster_id,
        is_id_derived: false,
        initial_members: identity.initial_members,
        moved: BTreeMap::new(),
        checkpoints: checkpoints.clone(),
        resolve_job: resolve_job.clone(),
    };
    let broken = |reason| Error::Recover {
        folder: data.join("log"),
        reason,
    };
    let mut outputs = Vec::new();
    let coordinator = Coordinator::new(options, log, snapshot, &mut outputs).map_err(broken)?;
    for output in outputs {
        if let Output::Broken { reason } = output {
            return Err(broken(reason));
        }
    }
    let mut catalog = Catalog::new(
        &coordinator.replicated().snapshot(),
        &checkpoints,
        resolve_job,
    );
    Ok(coordinator.job(name).and_then(|job| {
        Some(StoredJob {
            spec: job.spec.clone(),
            revisions: job.revisions.clone(),
            view: coordinator.view().job_view(name.as_str())?,
            ledger: coordinator
                .view()
                .ledger(name.as_str(), Arguments::Masked)?,
            files: catalog.jobs.remove(name),
        })
    }))
}

/// Returns the term and the index of a log's last entry.
fn last_entry(log: &Recovered) -> (u64, u64) {
    let last = log.entries.last().map(|entry| (entry.term, entry.index));
    (log.start.term, log.start.index).max(last.unwrap_or_default())
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy_folder(&from, &to)?;
        } else {
            // `fs::copy` would keep the permissions of a read-only original.
            io::copy(&mut fs::File::open(from)?, &mut fs::File::create(to)?)?;
        }
    }
    Ok(())
}
