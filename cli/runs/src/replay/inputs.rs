//! Checks that a job can be replayed, and finds its checkpoint and its devices on this machine.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use muster_cluster::device::NumericsClass;
use muster_cluster::job::{Reduction, keys};
use muster_proto::{JobState, v1};
use muster_worker::devices::{Inventory, gpus_to_proto};

use super::Request;
use crate::failure::Failure;
use crate::job_record::{JobRecord, Place, StepRecord};
use crate::last_command::hid_gpus;

/// Rejects a torchrun script, and another user's job.
pub(super) async fn check_job(job: &JobRecord) -> Result<(), Failure> {
    let name = &job.name;
    let owner = &job.spec.owner;
    if job.spec.is_script() {
        return Err(Failure::bad_input(format!(
            "job {name} is a torchrun script, whose steps Muster does not record; to replay steps, \
             train with muster.Run or a framework adapter"
        )));
    }
    let Place::Cluster(client) = &job.place else {
        return Ok(());
    };
    let login = client.who_am_i().await.ok().and_then(|reply| reply.actor);
    let is_admin = login.as_ref().is_some_and(|actor| actor.role == "admin");
    let user = login.map_or_else(muster_client::user_name, |actor| actor.name);
    // Another user's program would run with access to the admin's key.
    if owner.is_empty() || *owner == user || is_admin && !job.spec.is_program() {
        return Ok(());
    }
    Err(Failure::bad_input(format!(
        "job {name} belongs to user {owner:?}, and you are {user:?}; ask its owner to replay it"
    )))
}

/// Returns the newest checkpoint before the requested step, or `None` for the initial state.
pub(super) fn choose_checkpoint(
    job: &JobRecord,
    records: &BTreeMap<u64, StepRecord>,
    request: &Request,
) -> Result<Option<v1::Manifest>, Failure> {
    let name = &job.name;
    let step = request.step;
    let manifests = &job.ledger.manifests;
    let saved = || manifests.iter().map(|manifest| manifest.step);
    let completed = records.keys().copied().chain(saved()).max().unwrap_or(0);
    // The step in which a job has failed has no record. Nor has the next one of a new command.
    let has_next_step = job.view.state == JobState::Failed || request.has_new_command();
    let last = completed + u64::from(has_next_step);
    let has_start = records.contains_key(&1) || manifests.is_empty();
    let first = 1 + saved().min().filter(|_| !has_start).unwrap_or(0);
    let latest_start = request.latest_start.unwrap_or(step.saturating_sub(1));
    let problem = if step > last {
        format!("job {name} has not computed step {step}")
    } else if step == 0 {
        "steps are numbered from 1".to_owned()
    } else if latest_start + 1 < first {
        format!(
            "job {name} has no checkpoint before step {}",
            latest_start + 1
        )
    } else {
        let earlier = manifests.iter().filter(|it| it.step <= latest_start);
        return Ok(earlier.max_by_key(|it| it.step).cloned());
    };
    Err(Failure::bad_input(if first <= last {
        format!("{problem}; choose a step from {first} to {last}")
    } else {
        format!("{problem}, and has no step that can be replayed yet")
    }))
}

/// Rejects a start from the initial state if the job once had a checkpoint up to `step`. The command
/// accepts the steps from `offset` after a checkpoint.
pub(crate) fn check_start(
    job: &JobRecord,
    records: &BTreeMap<u64, StepRecord>,
    step: u64,
    offset: u64,
) -> Result<(), Failure> {
    // Earlier histories were discarded.
    let history = records.get(&1).map_or(0, |record| record.history);
    let mut commits = job.ledger.committed.iter();
    let had_one = commits.any(|it| it.history >= history && (1..=step).contains(&it.step));
    let Some(oldest) = job
        .ledger
        .manifests
        .first()
        .filter(|it| had_one && it.step > step)
    else {
        return Ok(());
    };
    let first = oldest.step + offset;
    let last = records.keys().next_back().copied();
    let choice = last
        .filter(|last| first <= *last)
        .map(|last| format!("choose a step from {first} to {last}, or "));
    Err(Failure::bad_input(format!(
        "the oldest checkpoint of job {} is of step {}; {}pass --from-start to recompute from step \
         1 (set checkpoint.keep_every to keep earlier checkpoints)",
        job.name,
        oldest.step,
        choice.unwrap_or_default()
    )))
}

/// Copies a checkpoint that only the cluster has into `folder`, and points its manifest there.
pub(crate) async fn download(
    job: &JobRecord,
    source: &mut v1::Manifest,
    folder: &Path,
) -> Result<(), Failure> {
    let (Place::Cluster(client), true) = (&job.place, needs_download(source)) else {
        return Ok(());
    };
    for file in &source.files {
        let path = folder.join(Path::new(&file.name).file_name().unwrap_or_default());
        if file.holders.is_empty() {
            fs::copy(Path::new(&source.folder).join(&file.name), path)?;
        } else {
            let mut copy = File::create(path)?;
            Box::pin(client.download_checkpoint_file(&job.name, &file.name, &mut copy)).await?;
        }
    }
    source.folder = folder.display().to_string();
    Ok(())
}

/// The devices of a replay.
pub(super) struct Devices {
    pub(super) class: v1::NumericsClass,
    /// The environment variables that select them.
    pub(super) variables: Vec<(String, String)>,
}

impl Devices {
    /// Selects GPUs if the job computed the step on GPUs and this machine has enough of them.
    pub(super) fn choose(job: &JobRecord, step: u64) -> Result<Self, Failure> {
        let cpu = muster_rank::class(muster_models::canary_hex)?;
        let mut class = v1::NumericsClass::from(&cpu);
        let hides_gpus = job.folder.as_deref().is_some_and(hid_gpus);
        let mut visible = hides_gpus.then(Vec::<String>::new);
        if job.class_at(step).is_some_and(|it| !it.gpu.is_empty()) {
            let inventory = if job.spec.is_program() {
                Inventory::of_this_machine()
            } else {
                Inventory::of_this_machine().for_built_in_models()
            };
            let count = job.spec.groups().map_or(1, |groups| groups.size as usize);
            let gpus = inventory.usable().get(..count).unwrap_or_default();
            let gpus: Vec<_> = (0..).zip(gpus.iter().cloned()).collect();
            let gpus = gpus_to_proto(&gpus, inventory.driver.as_ref(), &cpu.build);
            class = gpus
                .first()
                .and_then(|gpu| gpu.class.clone())
                .unwrap_or(class);
            visible = Some(gpus.into_iter().map(|gpu| gpu.uuid).collect());
        }
        let mut variables = Vec::new();
        if let Some(uuids) = visible {
            variables.push(("CUDA_VISIBLE_DEVICES".to_owned(), uuids.join(",")));
            variables.extend(
                uuids
                    .first()
                    .map(|_| ("MUSTER_RANK_CUDA".to_owned(), "0".to_owned())),
            );
        }
        Ok(Self { class, variables })
    }

    /// Returns the reason why the replay may round differently from the job, if there is one.
    pub(super) fn inexact_reason(&self, job: &JobRecord, step: u64) -> Option<String> {
        if job.spec.table().is(keys::train::REDUCTION, Reduction::Fast) {
            return Some("the job has train.reduction = \"fast\"".to_owned());
        }
        let recorded = NumericsClass::from(job.class_at(step)?.clone());
        let difference = recorded.difference(&self.class.clone().into())?;
        Some(format!(
            "the job ran in another numerics class ({difference})"
        ))
    }
}

/// Whether a checkpoint has a file that only the cluster can supply.
#[must_use]
pub fn needs_download(manifest: &v1::Manifest) -> bool {
    let is_here = |file: &v1::FileRef| Path::new(&manifest.folder).join(&file.name).is_file();
    let mut files = manifest.files.iter();
    files.any(|file| !file.holders.is_empty() && !is_here(file))
}
