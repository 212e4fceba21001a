//! Pulls an image with Apptainer. It is unpacked to a directory, because a SIF file needs FUSE.

mod attempts;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::time::Instant;

use muster_program::container::RUNTIME;
use muster_program::launch::Launch;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_storage::cache::{Cache, Entry};
use muster_storage::deletion;
use muster_storage::registry::ImageReference;

use super::apptainer::config_variable;
use super::progress::{self, Progress};
use crate::setup_tool::{self, spare_running_job};

pub(super) const CACHE_KIND: &str = "images";

/// The directory of a cache entry that has the image's files.
pub(super) const ROOT_DIR: &str = "root";

/// The directories that exist only during a pull.
const LAYERS_DIR: &str = "layers";
const TEMPORARY_DIR: &str = "tmp";

/// Returns the cache entry of an image. One rank pulls it, while the machine's other ranks wait.
pub(super) fn cached(
    cache: &Cache,
    image: &ImageReference,
    assignment: &v1::Assignment,
) -> Result<Entry, RankError> {
    let digest = image.digest().ok_or_else(|| {
        RankError::Failed(format!(
            "program.image: {image} has no digest; write NAME@sha256:DIGEST"
        ))
    })?;
    // Machines of different kinds may share a home directory.
    let key = format!("{digest}-{}", attempts::architecture());
    let mut failure = None;
    let entry = cache.entry_with_retry(CACHE_KIND, &key, |folder| {
        failure = None;
        fs::create_dir(folder.join(TEMPORARY_DIR))?;
        match pull(image, folder, cache) {
            Ok(()) => {}
            Err(RankError::DiskFull(reason)) => {
                return Err(io::Error::new(ErrorKind::StorageFull, reason));
            }
            Err(error) => {
                failure = Some(error);
                return Err(io::Error::other("the pull failed"));
            }
        }
        deletion::delete_all(&folder.join(LAYERS_DIR))?;
        deletion::delete_all(&folder.join(TEMPORARY_DIR))
    });
    entry.map_err(|error| match failure {
        Some(failure) if error.kind() != ErrorKind::StorageFull => {
            spare_running_job(failure, assignment)
        }
        _ => cache_error(&error),
    })
}

/// Rules out this machine. Waiting for disk space would download the image again and again.
pub(super) fn cache_error(error: &io::Error) -> RankError {
    RankError::HostUnusable(format!("program.image: {error}"))
}

fn pull(image: &ImageReference, folder: &Path, cache: &Cache) -> Result<(), RankError> {
    let start = Instant::now();
    let download = || {
        // The complete layers of an earlier attempt stay.
        deletion::delete_all(&folder.join(ROOT_DIR)).map_err(|error| cache_error(&error))?;
        let _ = writeln!(io::stderr(), "pulling {image}");
        let mut watch = Progress::new(Instant::now());
        let should_continue = || watch.measure(folder, &folder.join(LAYERS_DIR));
        let launch = launch(image, folder, cache);
        setup_tool::run_while(launch, progress::INTERVAL, should_continue)
    };
    attempts::run(image, download, std::thread::sleep)?;
    let seconds = start.elapsed().as_secs_f64();
    let _ = writeln!(io::stderr(), "pulled the image in {seconds:.1} s");
    Ok(())
}

fn launch(image: &ImageReference, folder: &Path, cache: &Cache) -> Launch {
    let path = |name: &str| folder.join(name).display().to_string();
    let words = [
        RUNTIME,
        "--silent",
        "--nocolor",
        "build",
        "--sandbox",
        "--fix-perms",
    ];
    let mut command = Vec::from(words.map(str::to_owned));
    if image.is_on_loopback() {
        command.push("--no-https".to_owned());
    }
    command.extend([path(ROOT_DIR), format!("docker://{image}")]);
    let mut variables = vec![
        ("APPTAINER_CACHEDIR".to_owned(), path(LAYERS_DIR)),
        ("APPTAINER_TMPDIR".to_owned(), path(TEMPORARY_DIR)),
    ];
    variables.extend(config_variable(cache));
    Launch {
        command,
        folder: folder.to_owned(),
        variables,
        plan: None,
    }
}
