//! The container of a program with `program.image`. See ADR 64.
//!
//! 1. `pull` unpacks the image into the account's cache, once per machine. `progress` watches it.
//! 2. `mounts` chooses the machine's folders that the container sees.
//! 3. `apptainer` starts the container, which the keeper then joins.
//! 4. `usage` records the jobs of each cached image, for `muster du` and `muster rm`.

mod apptainer;
mod mounts;
mod progress;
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
use muster_trainer::log_warning;

use crate::environment::package;
use crate::shared::Shared;
use apptainer::RunningContainer;
pub use apptainer::try_container;
pub use usage::{image_bytes, release_images};

/// With this name, the `muster` package does not take its own modules for the user's code.
const PACKAGE_DIR: &str = "site-packages";

/// The folder in which Apptainer mounts the libraries of the machine's GPU driver.
const DRIVER_DIR: &str = "/.singularity.d/libs";

/// The folders in which distributions install `libibverbs`.
const LIBRARY_DIRS: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu",
    "/usr/lib/aarch64-linux-gnu",
    "/usr/lib64",
    "/usr/lib",
    "/usr/local/lib",
];

/// The container of this process, which runs only one job, and the cache entries that it uses.
static ACTIVE: OnceLock<(RunningContainer, [Entry; 2])> = OnceLock::new();

/// Makes a program run in its image, if it has one. A replay has no `shared`, and no leader to tell.
///
/// # Errors
/// If the image cannot be pulled, fails a new job, and otherwise only this process. A wrong
/// architecture, a missing mount or a runtime that does not work rules out only this machine.
pub(crate) fn activate(
    shared: Option<&Shared>,
    program: &mut ProgramSpec,
    assignment: &v1::Assignment,
) -> Result<(), RankError> {
    let Some(image) = &program.image else {
        return Ok(());
    };
    mounts::check(&image.mounts).map_err(RankError::HostUnusable)?;
    let cache = Cache::for_user().map_err(|error| pull::cache_error(&error))?;
    let unpacked = progress::while_pulling(shared, || {
        pull::cached(&cache, &image.reference, assignment)
    })?;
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
    expose_driver(program, &container);
    warn_if_infiniband_is_unusable(&container, assignment);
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

/// Keeps the machine's GPU driver visible to a job with its own library path, and to Triton, which
/// would prefer a stale entry in the image's linker cache.
fn expose_driver(program: &mut ProgramSpec, container: &Container) {
    if let Some(path) = program.variable("LD_LIBRARY_PATH") {
        let folders = path
            .split(':')
            .filter(|it| !it.is_empty() && *it != DRIVER_DIR);
        let path = Vec::from_iter(folders.chain([DRIVER_DIR])).join(":");
        program.variables.push(("LD_LIBRARY_PATH".to_owned(), path));
    }
    let triton = "TRITON_LIBCUDA_PATH";
    let is_set = program.variable(triton).is_some() || container.variables.contains_key(triton);
    if !is_set && container.has_file(&Path::new(DRIVER_DIR).join("libcuda.so.1")) {
        program
            .variables
            .push((triton.to_owned(), DRIVER_DIR.to_owned()));
    }
}

/// NCCL falls back to TCP without a message if it cannot load `libibverbs`.
fn warn_if_infiniband_is_unusable(container: &Container, assignment: &v1::Assignment) {
    if assignment.rank != 0 || !Path::new("/dev/infiniband").exists() {
        return;
    }
    let image_path = container
        .variables
        .get("LD_LIBRARY_PATH")
        .map_or("", String::as_str);
    let mut folders = image_path.split(':').chain(LIBRARY_DIRS);
    if !folders.any(|folder| container.has_file(&Path::new(folder).join("libibverbs.so.1"))) {
        log_warning!(
            Speed,
            "this machine has InfiniBand or EFA, but the image has no libibverbs, so NCCL will use \
             TCP between machines; install rdma-core in the image"
        );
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
