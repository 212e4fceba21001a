//! Finds the data and the pretrained model of a built-in model's job on this machine.
//!
//! A rank uses the file at the job's path if its digest is right. Otherwise it downloads the URL,
//! or the copy that was uploaded with the job. If it has neither, the job runs on other machines.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Seek as _};
use std::path::{Path, PathBuf};

use muster_cluster::error_chain;
use muster_cluster::job::{JobSpec, is_url};
use muster_proto::{RankStart, v1};
use muster_rank_engine::{RankError, starts_from_initial_values};
use muster_storage::cache::Cache;
use muster_storage::{archive, local_copy};
use muster_trainer::checkpoint::{ParameterChoice, SavedModel};
use muster_trainer::inputs::{ARCHIVED_MODEL, local_model};
use muster_trainer::recipe::Recipe;
use muster_trainer::{DataError, Dataset, keys, log_warning};

use crate::outage::{is_outage, wait_out};
use crate::shared::Shared;

/// Points `recipe` to local files with the job's digests. Its table keeps the job's own paths,
/// because checkpoints record them. Returns the samples, which are not evicted while they exist.
pub(crate) fn locate(
    shared: &Shared,
    assignment: &v1::Assignment,
    spec: &JobSpec,
    recipe: &mut Recipe,
) -> Result<Dataset, RankError> {
    let dataset = locate_data(shared, assignment, spec, recipe)?;
    // The warm-up steps on a GPU also start from the initial values.
    if starts_from_initial_values(assignment) {
        locate_model(shared, assignment, spec, recipe)?;
    } else if assignment.cuda.is_some()
        && let Err(error) = locate_model(shared, assignment, spec, recipe)
    {
        log_warning!(Speed, ?error, "the model in model.from is unavailable");
    }
    Ok(dataset)
}

fn locate_data(
    shared: &Shared,
    assignment: &v1::Assignment,
    spec: &JobSpec,
    recipe: &mut Recipe,
) -> Result<Dataset, RankError> {
    let unusable = |error: DataError| host_unusable(&error_chain(&error));
    // If the samples are in the cache, this needs no file at all.
    let problem = match Dataset::load(&recipe.data) {
        Ok(dataset) => return Ok(dataset),
        Err(error @ DataError::Cache { .. }) => return Err(unusable(error)),
        Err(error) => error,
    };
    let source = recipe.data.source.to_string_lossy().into_owned();
    let copy = match spec.input(keys::data::SOURCE) {
        _ if is_url(&source) => download(shared, assignment, || local_copy::of_url(&source)),
        // The upload of a file has the digest of the data. A folder travels as an archive.
        Some(digest) if digest != recipe.data.digest => fetch_archive(shared, &source, digest),
        Some(digest) => local_copy::get_or_create(&source, digest, |path| {
            shared.files.fetch_input(digest, &mut File::create(path)?)
        }),
        None => return Err(unusable(problem)),
    };
    recipe.data.source =
        copy.map_err(|error| fetch_error(keys::data::SOURCE.path(), &source, &error))?;
    Dataset::load(&recipe.data).map_err(unusable)
}

fn locate_model(
    shared: &Shared,
    assignment: &v1::Assignment,
    spec: &JobSpec,
    recipe: &mut Recipe,
) -> Result<(), RankError> {
    let Some(from) = spec.table().get(keys::model::FROM) else {
        return Ok(());
    };
    let check = |path: &Path| {
        let saved = SavedModel::open(path, ParameterChoice::Best);
        let digest = spec
            .table()
            .get(keys::built_in::MODEL_DIGEST)
            .unwrap_or_default();
        let checked = saved.and_then(|saved| saved.check_digest(digest));
        checked.map_err(|error| host_unusable(&format!("model.from: {error}")))
    };
    let copy = if is_url(from) {
        download(shared, assignment, || local_model(Path::new(from)))
    } else {
        match (check(Path::new(from)), spec.input(keys::model::FROM)) {
            (Err(_), Some(digest)) => fetch_archive(shared, from, digest).map(|folder| {
                let file = folder.join(ARCHIVED_MODEL);
                if file.exists() { file } else { folder }
            }),
            (checked, _) => return checked,
        }
    };
    let copy = copy.map_err(|error| fetch_error(keys::model::FROM.path(), from, &error))?;
    check(&copy)?;
    recipe.pretrained = Some(copy);
    Ok(())
}

/// Downloads a URL. A new world waits out an outage. A process that joins a running one does not,
/// because the other ranks may be waiting for it.
fn download(
    shared: &Shared,
    assignment: &v1::Assignment,
    attempt: impl FnMut() -> io::Result<PathBuf>,
) -> io::Result<PathBuf> {
    let may_wait = assignment.start() == RankStart::FirstWorld;
    let outage =
        |error: &io::Error| (may_wait && is_outage(error.kind())).then(|| error_chain(error));
    wait_out(shared, assignment.first_step, attempt, outage)
}

/// Returns a folder in the cache with the contents of an uploaded archive.
fn fetch_archive(shared: &Shared, origin: &str, digest: &str) -> io::Result<PathBuf> {
    local_copy::get_or_create(origin, digest, |folder| {
        let mut file = Cache::for_user()?.temporary_file()?;
        shared.files.fetch_input(digest, &mut file)?;
        file.rewind()?;
        archive::unpack(BufReader::new(file), folder)
    })
}

fn host_unusable(reason: &str) -> RankError {
    RankError::HostUnusable(local_copy::with_origins(reason))
}

/// Classifies a failed download. Another process on this machine may succeed after a network error.
fn fetch_error(key: &str, origin: &str, error: &io::Error) -> RankError {
    let reason = format!("could not fetch {key} {origin}: {}", error_chain(error));
    match error.kind() {
        ErrorKind::NotFound
        | ErrorKind::PermissionDenied
        | ErrorKind::StorageFull
        | ErrorKind::InvalidInput
        | ErrorKind::InvalidData => RankError::HostUnusable(reason),
        _ => RankError::Fault(reason),
    }
}
