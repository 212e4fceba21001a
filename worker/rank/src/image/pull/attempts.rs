//! The attempts of one pull, and the pauses between them. All machines of a job pull at the same
//! time, often from one address, so each makes few requests and they do not retry together.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::time::Duration;

use muster_program::container::RUNTIME;
use muster_program::keeper::ExitReason;
use muster_rank_engine::RankError;
use muster_storage::registry::{self, ImageReference, RateLimit};

use crate::image::progress::STALL_TIMEOUT;

/// The mean pauses between attempts, in seconds.
const RETRY_DELAYS_S: [u64; 5] = [2, 4, 8, 16, 32];

/// The longest `Retry-After` that a pull waits for. The job holds its devices meanwhile, and Docker
/// Hub's quota lasts for six hours.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(5);

/// The number of attempts that may stall, each of which takes minutes.
const MAX_STALLS: usize = 2;

/// The exit of Apptainer and the end of its output, or `None` if it has stalled.
pub(super) type Download = Option<(ExitReason, String)>;

/// The failure of one attempt.
enum AttemptError {
    /// Another attempt may succeed. The text is the cause.
    Temporary(String),
    Limited(RateLimit),
    Stalled,
    Final(RankError),
}

/// Calls `download` until it succeeds or the pull is given up, and `pause` in between.
pub(super) fn run(
    image: &ImageReference,
    mut download: impl FnMut() -> Result<Download, RankError>,
    mut pause: impl FnMut(Duration),
) -> Result<(), RankError> {
    let mut delays_s = RETRY_DELAYS_S.into_iter();
    let mut num_stalls = 0;
    let mut has_looked_up = false;
    loop {
        // Apptainer may succeed where the lookup fails, through a mirror or a credential helper.
        let mut lookup_error = None;
        if !has_looked_up {
            match registry::inspect(image) {
                Ok(info) => check_platform(image, &info.platforms)?,
                Err(error) => lookup_error = Some(error),
            }
            // A registry that is not reached counts no request.
            let kind = lookup_error.as_ref().map(io::Error::kind);
            has_looked_up = kind != Some(ErrorKind::HostUnreachable);
        }
        let (cause, retry_after) = match check_download(image, download()?, lookup_error) {
            Ok(()) => return Ok(()),
            Err(AttemptError::Final(error)) => return Err(error),
            Err(AttemptError::Temporary(cause)) => (cause, Duration::ZERO),
            Err(AttemptError::Limited(limit)) => {
                (limit.to_string(), limit.retry_after.unwrap_or_default())
            }
            Err(AttemptError::Stalled) => {
                num_stalls += 1;
                let cause = format!("it made no progress for {} s", STALL_TIMEOUT.as_secs());
                (cause, Duration::ZERO)
            }
        };
        let may_retry = num_stalls < MAX_STALLS && retry_after <= MAX_RETRY_AFTER;
        let Some(delay_s) = delays_s.next().filter(|_| may_retry) else {
            return Err(RankError::Failed(format!("cannot pull {image}: {cause}")));
        };
        // All machines are told the same wait, so a long one needs a wider spread.
        let delay = retry_after + jittered(Duration::from_secs(delay_s).max(retry_after / 4));
        let _ = writeln!(
            io::stderr(),
            "the pull failed ({cause}); trying again in {:.0} s",
            delay.as_secs_f64()
        );
        pause(delay);
    }
}

/// Returns a random duration between half of `mean` and one and a half times it.
fn jittered(mean: Duration) -> Duration {
    let thousandths = (RandomState::new().hash_one(()) % 1000) as u32;
    mean * (500 + thousandths) / 1000
}

/// Explains a failed download, with the help of the lookup if that has just failed too.
fn check_download(
    image: &ImageReference,
    download: Download,
    lookup_error: Option<io::Error>,
) -> Result<(), AttemptError> {
    let (exit_reason, output) = download.ok_or(AttemptError::Stalled)?;
    Err(AttemptError::Final(match exit_reason {
        ExitReason::Code(0) => return Ok(()),
        // Apptainer removes its partial files, so the disk does not stay full.
        ExitReason::Code(_) if is_out_of_space(&output) => {
            RankError::DiskFull(format!("{image} does not fit"))
        }
        ExitReason::Code(_) => return Err(registry_failure(image, output, lookup_error)),
        ExitReason::Signal(signal) => RankError::Fault(format!(
            "{RUNTIME} was killed by signal {signal} while it pulled {image}"
        )),
        ExitReason::NotStarted(reason) => RankError::HostUnusable(format!(
            "program.image needs {RUNTIME} on the PATH, where the job's account can run it: {reason}"
        )),
    }))
}

fn registry_failure(
    image: &ImageReference,
    output: String,
    lookup_error: Option<io::Error>,
) -> AttemptError {
    if let Some(limit) = lookup_error.as_ref().and_then(RateLimit::of) {
        return AttemptError::Limited(limit.clone());
    }
    if is_rate_limited(&output) {
        return AttemptError::Limited(RateLimit::new(image, None));
    }
    let Some(error) = lookup_error else {
        return AttemptError::Temporary(output);
    };
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::PermissionDenied => {
            AttemptError::Final(RankError::Failed(format!("cannot pull {image}: {error}")))
        }
        _ => AttemptError::Temporary(error.to_string()),
    }
}

/// Whether Apptainer's output has a registry's error code, status or message for too many requests.
fn is_rate_limited(output: &str) -> bool {
    let output = output.to_lowercase();
    let phrases = ["toomanyrequests", "too many requests", "rate limit"];
    phrases.iter().any(|phrase| output.contains(phrase))
}

/// Whether a Go program's output has the message of `ENOSPC` or `EDQUOT`.
fn is_out_of_space(output: &str) -> bool {
    output.contains("no space left on device") || output.contains("disk quota exceeded")
}

/// Returns this machine's architecture, as images name it.
pub(super) fn architecture() -> &'static str {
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
