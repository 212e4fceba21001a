//! Pulls an image with Apptainer. It is unpacked to a directory, because a SIF file needs FUSE.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use muster_program::container::RUNTIME;
use muster_program::keeper::ExitReason;
use muster_program::launch::Launch;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_storage::cache::{Cache, Entry};
use muster_storage::deletion;
use muster_storage::registry::{self, ImageReference};

use super::apptainer::config_variable;
use super::progress::{self, Progress};
use crate::setup_tool::{self, spare_running_job};

pub(super) const CACHE_KIND: &str = "images";

/// The directory of a cache entry that has the image's files.
pub(super) const ROOT_DIR: &str = "root";

/// The directories that exist only during a pull.
const LAYERS_DIR: &str = "layers";
const TEMPORARY_DIR: &str = "tmp";

/// The pauses between attempts, in seconds. Registries limit the rate of a site's requests.
const RETRY_DELAYS_S: [u64; 5] = [2, 4, 8, 16, 32];

/// The number of attempts that may stall, each of which takes minutes.
const MAX_STALLS: usize = 2;

/// The failure of one attempt.
enum AttemptError {
    /// Another attempt may succeed. The text is the cause.
    Temporary(String),
    Stalled,
    Final(RankError),
}

impl From<RankError> for AttemptError {
    fn from(error: RankError) -> Self {
        Self::Final(error)
    }
}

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
    let key = format!("{digest}-{}", architecture());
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
    let mut delays_s = RETRY_DELAYS_S.into_iter();
    let mut num_stalls = 0;
    loop {
        let cause = match attempt(image, folder, cache) {
            Ok(()) => break,
            Err(AttemptError::Final(error)) => return Err(error),
            Err(AttemptError::Temporary(cause)) => cause,
            Err(AttemptError::Stalled) => {
                num_stalls += 1;
                format!(
                    "it made no progress for {} s",
                    progress::STALL_TIMEOUT.as_secs()
                )
            }
        };
        let Some(delay_s) = delays_s.next().filter(|_| num_stalls < MAX_STALLS) else {
            return Err(RankError::Failed(format!("cannot pull {image}: {cause}")));
        };
        let _ = writeln!(
            io::stderr(),
            "the pull failed ({cause}); trying again in {delay_s} s"
        );
        std::thread::sleep(Duration::from_secs(delay_s));
        // The complete layers stay.
        deletion::delete_all(&folder.join(ROOT_DIR)).map_err(|error| cache_error(&error))?;
    }
    let seconds = start.elapsed().as_secs_f64();
    let _ = writeln!(io::stderr(), "pulled the image in {seconds:.1} s");
    Ok(())
}

fn attempt(image: &ImageReference, folder: &Path, cache: &Cache) -> Result<(), AttemptError> {
    // Apptainer may succeed where this fails, through a mirror or a credential helper.
    let info = registry::inspect(image);
    if let Ok(info) = &info {
        check_platform(image, &info.platforms)?;
    }
    let _ = writeln!(io::stderr(), "pulling {image}");
    let mut watch = Progress::new(Instant::now());
    let should_continue = || watch.measure(folder, &folder.join(LAYERS_DIR));
    let launch = launch(image, folder, cache);
    let ended = setup_tool::run_while(launch, progress::INTERVAL, should_continue)?;
    let (exit_reason, output) = ended.ok_or(AttemptError::Stalled)?;
    let is_refusal = |error: &io::Error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::PermissionDenied
        )
    };
    Err(AttemptError::Final(match (exit_reason, info) {
        (ExitReason::Code(0), _) => return Ok(()),
        // Apptainer removes its partial files, so the disk does not stay full.
        (ExitReason::Code(_), _) if is_out_of_space(&output) => {
            RankError::DiskFull(format!("{image} does not fit"))
        }
        (ExitReason::Code(_), Err(error)) if is_refusal(&error) => {
            RankError::Failed(format!("cannot pull {image}: {error}"))
        }
        (ExitReason::Code(_), info) => {
            let cause = info.map_or_else(|error| error.to_string(), |_| output);
            return Err(AttemptError::Temporary(cause));
        }
        (ExitReason::Signal(signal), _) => RankError::Fault(format!(
            "{RUNTIME} was killed by signal {signal} while it pulled {image}"
        )),
        (ExitReason::NotStarted(reason), _) => RankError::HostUnusable(format!(
            "program.image needs {RUNTIME} on the PATH, where the job's account can run it: {reason}"
        )),
    }))
}

/// Whether a Go program's output has the message of `ENOSPC` or `EDQUOT`.
fn is_out_of_space(output: &str) -> bool {
    output.contains("no space left on device") || output.contains("disk quota exceeded")
}

/// Returns this machine's architecture, as images name it.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

fn check_platform(image: &ImageReference, platforms: &[String]) -> Result<(), RankError> {
    let own = format!("linux/{}", architecture());
    if platforms.is_empty() || platforms.contains(&own) {
        return Ok(());
    }
    Err(RankError::HostUnusable(format!(
        "{image} is built for {}, but this machine is {own}; build it with --platform {own}",
        platforms.join(", ").escape_debug()
    )))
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
