//! The virtual environment of a program with `program.requirements`. The first rank that needs it
//! builds it in its account's cache, while the other ranks on that machine wait.
//!
//! 1. `install` runs uv.
//! 2. `package` adds the `muster` package of this binary.
//! 3. `versions` checks that the ranks of a world have installed the same versions.

mod install;
pub(crate) mod package;
mod versions;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use muster_collective::Group;
use muster_program::jobs::ProgramSpec;
use muster_program::keeper::is_python;
use muster_program::requirements::Requirements;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_storage::cache::{Cache, Entry};

use crate::setup_tool::spare_running_job;
use crate::shared::Shared;

/// The environment of this process, which runs only one job.
static ACTIVE: OnceLock<Environment> = OnceLock::new();

struct Environment {
    /// Prevents eviction while the rank runs.
    _entry: Entry,
    /// The result of [`versions::list`].
    versions: String,
}

/// Makes a program run in its environment, if it has one, and builds that if necessary.
/// `source_dir` holds the submitted version of the program's folder.
///
/// # Errors
/// If uv cannot install the requirements, fails a new job, and otherwise only this process. A
/// missing file, a missing uv or an unusable cache rules out only this machine.
pub(crate) fn activate(
    program: &mut ProgramSpec,
    source_dir: &Path,
    assignment: &v1::Assignment,
) -> Result<(), RankError> {
    let Some(path) = &program.requirements else {
        return Ok(());
    };
    let unusable =
        |reason: String| RankError::HostUnusable(format!("program.requirements: {reason}"));
    let requirements = Requirements::read(source_dir, path)
        // Files outside the program's folder are not submitted, but may be on a shared file system.
        .or_else(|error| Requirements::read(&program.folder, path).map_err(|_| error))
        .map_err(unusable)?;
    let mut failure = None;
    let entry = Cache::for_user().and_then(|cache| {
        cache.entry("environments", &key(program, &requirements), |folder| {
            install::run(program, &requirements, folder).map_err(|error| {
                failure = Some(error);
                io::Error::other("the installation failed")
            })?;
            package::write(&site_packages(folder)?)
        })
    });
    let entry = entry.map_err(|error| match failure {
        _ if error.kind() == io::ErrorKind::StorageFull => unusable(error.to_string()),
        Some(failure) => spare_running_job(failure, assignment),
        None => unusable(error.to_string()),
    })?;
    let folder = entry.path();
    // The interpreter is a link to one outside the cache, which may have been removed since.
    let versions = (folder.join("bin/python").metadata())
        .and_then(|_| versions::list(&site_packages(folder)?))
        .map_err(|error| {
            let cache = folder.parent().unwrap_or(folder);
            let folder = folder.display();
            unusable(format!(
                "the environment {folder} or its Python is damaged: {error}; remove {} while no \
                 job uses it",
                cache.display()
            ))
        })?;
    enter(program, folder);
    ACTIVE.get_or_init(|| Environment {
        _entry: entry,
        versions,
    });
    Ok(())
}

/// Compares the installed versions of all ranks in a group, if the program has an environment. The
/// reference is the lowest rank that `has_run` the job before, or else rank 0.
///
/// # Errors
/// Returns an error if this rank's versions differ from the reference, or the group is closed.
pub(crate) fn compare(
    group: &mut Group,
    has_run: bool,
    shared: &Shared,
    timeout: Duration,
) -> Result<(), RankError> {
    let world = group.membership();
    let Some(environment) = ACTIVE.get().filter(|_| world.size > 1) else {
        return Ok(());
    };
    let lists = group.all_gather(versions::encode(&environment.versions, has_run), timeout);
    let lists = lists.map_err(|error| {
        shared.update(|control| control.on_collective_error(world.generation.0, &error))
    })?;
    let mismatch = versions::mismatch(&lists, world.rank.0 as usize);
    mismatch.map_or(Ok(()), |reason| Err(RankError::HostUnusable(reason)))
}

/// Returns the name of the cache entry, which covers every input of the installation.
fn key(program: &ProgramSpec, requirements: &Requirements) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&requirements.digest());
    package::hash(&mut hasher);
    let variables = program.variables.iter();
    let settings: Vec<_> = variables
        .filter(|(name, _)| name.starts_with("UV_"))
        .collect();
    // Machines of different kinds may share a home directory.
    let inputs = (
        std::env::consts::ARCH,
        install::requested_python(program),
        settings,
    );
    hasher.update(serde_json::json!(inputs).to_string().as_bytes());
    hasher.finalize().to_hex()[..32].to_owned()
}

fn site_packages(environment: &Path) -> io::Result<PathBuf> {
    let versions = std::fs::read_dir(environment.join("lib"))?.flatten();
    let mut folders = versions.map(|version| version.path().join("site-packages"));
    let folder = folders.find(|folder| folder.is_dir());
    folder.ok_or_else(|| io::Error::other("it has no site-packages folder"))
}

/// Changes a program's command and variables as the environment's `activate` script would.
fn enter(program: &mut ProgramSpec, environment: &Path) {
    let environment = environment.display().to_string();
    if let Some(first) = program.command.first_mut()
        && is_python(Path::new(first))
    {
        *first = format!("{environment}/bin/python");
    }
    let path = program.variable("PATH").map(str::to_owned);
    let path = path.or_else(|| std::env::var("PATH").ok());
    let path = path.unwrap_or_else(|| "/usr/bin:/bin".to_owned());
    program.variables.extend([
        ("PATH".to_owned(), format!("{environment}/bin:{path}")),
        ("VIRTUAL_ENV".to_owned(), environment),
    ]);
}
