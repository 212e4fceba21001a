//! Kills the processes that outlive a rank. Its keeper normally does that, and the rank does if the
//! keeper dies. If both die, the processes have no known parent, group or session any more. They
//! are recognized by what they inherited from the rank: its token, or its log as standard error.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use muster_proto::v1;
use rustix::param::clock_ticks_per_second;
use rustix::time::{ClockId, clock_gettime};

use crate::process_handle::{KEEPER_TIMEOUT, ProcessIdentity, is_keeper};
use crate::registry::TOKEN_ENV_VAR;
use crate::tail::log_path;

/// The time for which killed processes are waited for. One may be blocked on a disk or a device.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The marks of the processes that a rank has left.
#[derive(Debug)]
pub(crate) struct Leftovers {
    token: String,
    log: PathBuf,
    /// The time of the rank's exit, in clock ticks since boot. A later rank may get the same log.
    exit_time: u64,
}

impl Leftovers {
    /// Describes the leftovers of a rank that has exited. `logs` has the logs of all jobs.
    pub(crate) fn new(key: &v1::RankKey, token: String, logs: &Path) -> Self {
        let uptime = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
        let ticks = uptime.as_millis() * u128::from(clock_ticks_per_second()) / 1000;
        let log = log_path(&logs.join(&key.job), key.process);
        Self {
            token,
            log: log.canonicalize().unwrap_or(log),
            exit_time: u64::try_from(ticks).unwrap_or_default(),
        }
    }

    /// Kills the processes, and blocks until they are gone.
    pub(crate) fn kill(&self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            // A process may start another before the signal arrives, so the search is repeated.
            let found = self.find();
            let Some(first) = found.first() else { return };
            let handles = found.iter().filter_map(|process| process.open().ok()?);
            handles.for_each(|handle| handle.kill());
            if Instant::now() > deadline {
                tracing::warn!("process {} did not exit after it was killed", first.pid);
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the processes with the token or the log, and their descendants. A keeper is left
    /// out: it exits by itself, after it has killed the orphans that have neither.
    fn find(&self) -> Vec<ProcessIdentity> {
        let file = |process: &ProcessIdentity, name: &str| format!("/proc/{}/{name}", process.pid);
        let mut others: Vec<_> = ProcessIdentity::all().collect();
        let is_marked = |process: &mut ProcessIdentity| {
            process.has_env_var(TOKEN_ENV_VAR, &self.token)
                || process.start_time < self.exit_time
                    && fs::read_link(file(process, "fd/2")).is_ok_and(|target| target == self.log)
        };
        let mut generation: Vec<_> = others.extract_if(.., is_marked).collect();
        let mut found = Vec::new();
        while !generation.is_empty() {
            let parents: BTreeSet<u32> = generation.iter().map(|process| process.pid).collect();
            found.append(&mut generation);
            let is_child = |process: &mut ProcessIdentity| {
                process.parent().is_some_and(|pid| parents.contains(&pid))
            };
            generation.extend(others.extract_if(.., is_child));
        }
        found.retain(|process| !is_keeper(process.pid));
        found
    }
}

/// Waits for the keeper of a rank that has exited, and kills it if it takes too long. A keeper only
/// starts to exit when its rank is gone.
pub(crate) async fn wait_for_keeper(token: String) {
    let search = crate::task::spawn_blocking(move || {
        let keepers = ProcessIdentity::keepers();
        let own = keepers.filter(|keeper| keeper.has_env_var(TOKEN_ENV_VAR, &token));
        Vec::from_iter(own.filter_map(|keeper| keeper.open().ok()?))
    });
    for keeper in search.await.unwrap_or_default() {
        let exit = tokio::time::timeout(KEEPER_TIMEOUT, keeper.wait());
        if exit.await.is_err() {
            let pid = keeper.pid();
            tracing::warn!("keeper {pid} did not exit after its rank; killing it");
            if !keeper.kill_and_wait().await {
                tracing::warn!("process {pid} did not exit after it was killed");
            }
        }
    }
}
