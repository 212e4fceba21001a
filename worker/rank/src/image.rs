//! The container of a program with `program.image`. See ADR 64.
//!
//! 1. `pull` unpacks the image into the account's cache, once per machine.
//! 2. `mounts` chooses the machine's folders that the container sees.
//! 3. `apptainer` starts the container, which the keeper then joins.
//! 4. `usage` records the jobs of each cached image, for `muster du` and `muster rm`.

mod apptainer;
mod mounts;
mod pull;
mod usage;

use std::io;
use std::path::Path;
use std::sync::OnceLock;

use muster_program::container::Container;
use muster_program::jobs::ProgramSpec;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_storage::cache::{Cache, Entry};

use crate::environment::package;
use apptainer::RunningContainer;
pub use usage::{image_bytes, release_images};

/// With this name, the `muster` package does not take its own modules for the user's code.
const PACKAGE_DIR: &str = "site-packages";

/// The container of this process, which runs only one job, and the cache entries that it uses.
static ACTIVE: OnceLock<(RunningContainer, [Entry; 2])> = OnceLock::new();

/// Makes a program run in its image, if it has one.
///
/// # Errors
/// If the image cannot be pulled, fails a new job, and otherwise only this process. A wrong
/// architecture, a missing mount or a runtime that does not work rules out only this machine.
pub(crate) fn activate(
    program: &mut ProgramSpec,
    assignment: &v1::Assignment,
) -> Result<(), RankError> {
    let Some(image) = &program.image else {
        return Ok(());
    };
    mounts::check(&image.mounts).map_err(RankError::HostUnusable)?;
    let cache = Cache::for_user().map_err(|error| pull::cache_error(&error))?;
    let unpacked = pull::cached(&cache, &image.reference, assignment)?;
    usage::record(&unpacked, assignment);
    let package = cached_package(&cache).map_err(|error| pull::cache_error(&error))?;
    let root = unpacked.path().join(pull::ROOT_DIR);
    let running = mounts::plan(program, &image.mounts, &root, &cache)
        .and_then(|mounts| RunningContainer::start(&root, &mounts, &cache))
        .map_err(|error| {
            RankError::HostUnusable(format!("cannot start {}: {error}", image.reference))
        })?;
    let container = running.container.clone();
    choose_python(program, &container);
    add_package(program, &container, &package.path().join(PACKAGE_DIR));
    program.container = Some(container);
    ACTIVE.get_or_init(|| (running, [unpacked, package]));
    Ok(())
}

/// Returns the cache entry with the `muster` package of this binary.
fn cached_package(cache: &Cache) -> io::Result<Entry> {
    let mut hasher = blake3::Hasher::new();
    package::hash(&mut hasher);
    let key = hasher.finalize().to_hex();
    cache.entry_with_retry("packages", &key[..32], |folder| {
        package::write(&folder.join(PACKAGE_DIR))
    })
}

/// Runs a script with `python3` if the image has no `python`, as on Debian and Ubuntu.
fn choose_python(program: &mut ProgramSpec, container: &Container) {
    let image_path = container.variables.get("PATH").map(String::as_str);
    let path = program.variable("PATH").or(image_path).unwrap_or_default();
    let has = |name| std::env::split_paths(path).any(|it| container.has_file(&it.join(name)));
    if program.command[0] == "python" && !has("python") && has("python3") {
        program.command[0].push('3');
    }
}

/// Makes Python search the `muster` package, the job's `PYTHONPATH`, and then the image's.
fn add_package(program: &mut ProgramSpec, container: &Container, package: &Path) {
    let own = program.variable("PYTHONPATH").map(str::to_owned);
    let parts = [
        Some(package.display().to_string()),
        own.or_else(|| std::env::var("PYTHONPATH").ok()),
        container.variables.get("PYTHONPATH").cloned(),
    ];
    let parts = Vec::from_iter(parts.into_iter().flatten().filter(|it| !it.is_empty()));
    program
        .variables
        .push(("PYTHONPATH".to_owned(), parts.join(":")));
}
