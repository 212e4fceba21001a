//! The thread that has a rank save its state once the run's first node is lost (ADR 69).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use muster_cluster::error_chain;
use muster_cluster::ids::{Generation, History, Step};
use muster_cluster::job::JobSpec;
use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};
use muster_cluster::state::Provenance;
use muster_proto::v1;
use muster_rank_engine::control::Rescue;
use muster_rank_engine::{Control, RankError};
use muster_storage::PROBE_PREFIX;
use muster_trainer::checkpoint::{self, CheckpointError, Description, Receipt, Receipts};
use muster_trainer::log_warning;

use crate::shared::Shared;

/// The same variable as `muster_worker::FIRST_NODE_ENV_VAR`.
pub(super) const FIRST_NODE_ENV_VAR: &str = "MUSTER_TREE_FIRST_NODE";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time without an answer after which the state is saved. A worker needs 25 s to notice the
/// loss, and a leaving rank waits for only 10 s.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// The longest pause between attempts. It must let the grace period of a leaving rank expire.
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// The folder in which this process has found or saved its state without a coordinator.
static RESCUE_FOLDER: OnceLock<PathBuf> = OnceLock::new();

struct Rescuer {
    shared: Arc<Shared>,
    spec: JobSpec,
    folder: PathBuf,
    started_ms: u64,
    /// The names of the files in this rank's receipts.
    listed: BTreeSet<String>,
}

/// Starts the thread, if the rank is on a later node of a run and sees the checkpoint folder.
pub(crate) fn watch_first_node(
    shared: &Arc<Shared>,
    assignment: &v1::Assignment,
    spec: &JobSpec,
) -> Result<(), RankError> {
    let Ok(Ok(coordinator)) = std::env::var(FIRST_NODE_ENV_VAR).map(|it| it.parse()) else {
        return Ok(());
    };
    let rescuer = Rescuer {
        shared: Arc::clone(shared),
        spec: spec.clone(),
        folder: PathBuf::from(&assignment.checkpoint_folder),
        started_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
        listed: BTreeSet::new(),
    };
    let thread = thread::Builder::new().name("rescue".to_owned());
    let spawned = thread.spawn(move || rescuer.run(coordinator)).map(drop);
    spawned.map_err(|error| RankError::Fault(format!("cannot spawn the rescue thread: {error}")))
}

/// Whether the run has committed a later checkpoint while this rank was cut off. The rank must then
/// not save its state: if the run has finished, nothing would delete those files.
pub(crate) fn is_state_superseded(shared: &Shared) -> bool {
    let Some(folder) = RESCUE_FOLDER.get() else {
        return false;
    };
    let key = shared.key();
    let history = History(key.history);
    let generation = Generation(key.generation);
    let step = Step(shared.update(|control| control.machine().step()));
    Receipts::read(folder).is_ok_and(|it| it.is_superseded(history, generation, step))
}

impl Rescuer {
    fn run(mut self, coordinator: SocketAddr) {
        let shared = Arc::clone(&self.shared);
        let mut next_attempt = Instant::now() + LOST_AFTER;
        let mut backoff = POLL_INTERVAL;
        loop {
            thread::sleep(POLL_INTERVAL);
            let is_waiting = shared.update(|control| control.depends_on_coordinator());
            if !is_waiting || probe(coordinator).is_ok() {
                shared.update(|control| control.set_rescue(Rescue::Unneeded));
                next_attempt = Instant::now() + LOST_AFTER;
                backoff = POLL_INTERVAL;
            } else if Instant::now() >= next_attempt && !shared.update(|it| it.is_rescued()) {
                let outcome = self.attempt().unwrap_or_else(|error| {
                    log_warning!(
                        Service,
                        error = error_chain(&error),
                        "cannot save this rank's state"
                    );
                    Rescue::Incomplete
                });
                shared.update(|control| control.set_rescue(outcome));
                next_attempt = Instant::now() + backoff;
                backoff = MAX_BACKOFF.min(backoff * 2);
            }
        }
    }

    fn attempt(&mut self) -> Result<Rescue, CheckpointError> {
        let step = self.shared.update(|control| {
            control.set_rescue(Rescue::Attempting);
            control.machine().step()
        });
        // A checkpoint may have been under way.
        self.write_receipts()?;
        let _turn = self.wait_for_turn();
        if !self.is_saved(step)? {
            self.shared.update(Control::request_rescue);
            self.write_receipts()?;
            if !self.is_saved(step)? {
                return Ok(Rescue::Incomplete);
            }
        }
        tracing::info!("the first node does not answer; step {step} is saved for the next start");
        RESCUE_FOLDER.get_or_init(|| self.folder.clone());
        Ok(Rescue::Complete(step))
    }

    fn is_saved(&self, step: u64) -> Result<bool, CheckpointError> {
        let history = History(self.shared.key().history);
        let is_committed = self.shared.update(|it| it.machine().is_state_committed());
        Ok(is_committed || Receipts::read(&self.folder)?.has_reached(history, Step(step)))
    }

    /// Locks out the ranks that would write the same files. Without locks, all of them write.
    fn wait_for_turn(&self) -> Option<File> {
        let is_sharded = self.spec.workers.redundancy.shards_optimizer_state();
        if is_sharded || checkpoint::is_bucket(&self.folder) {
            return None;
        }
        let position = self.shared.key().rank % self.spec.groups().map_or(1, |it| it.size);
        fs::create_dir_all(&self.folder).ok()?;
        // The next commit deletes the files with this prefix.
        let file = File::create(self.folder.join(format!("{PROBE_PREFIX}turn-{position}"))).ok()?;
        file.lock().ok().map(|()| file)
    }

    /// Waits until the rank has stopped writing, and lists its new files.
    fn write_receipts(&mut self) -> Result<(), CheckpointError> {
        let mut parts = self.shared.wait(|control| control.poll_written());
        parts.retain(|part| part.file.iter().all(|it| !self.listed.contains(&it.name)));
        for parts in parts.chunk_by(|a, b| a.step == b.step && a.num_files == b.num_files) {
            let receipt = self.receipt(parts);
            receipt.write(&self.folder)?;
            let files = receipt.checkpoint.manifest.files;
            self.listed.extend(files.into_iter().map(|file| file.name));
        }
        Ok(())
    }

    /// Returns the receipt for one or more files of one checkpoint.
    fn receipt(&self, parts: &[v1::CheckpointPart]) -> Receipt {
        let first = &parts[0];
        let key = self.shared.key();
        let digest = |segment| first.segment_digests.get(&segment)?[..].try_into().ok();
        let digests: Option<Vec<[u8; 32]>> = (0..NUM_SEGMENTS).map(digest).collect();
        let manifest = v1::Manifest {
            history: key.history,
            generation: key.generation,
            step: first.step,
            files: parts.iter().filter_map(|part| part.file.clone()).collect(),
            arena_hash: first.arena_hash.clone(),
            optimizer_hash: digests.as_deref().map(optimizer_hash).unwrap_or_default(),
            trace: first.trace.clone(),
            identity: self.spec.work.identity.clone(),
            ..v1::Manifest::default()
        };
        let table = self.spec.table();
        let settings = table.settings().with_source(&table.source());
        Receipt {
            checkpoint: Description {
                job: self.spec.name.clone(),
                settings: settings.with_digested_secrets(),
                manifest: manifest.into(),
                provenance: Provenance {
                    job_id: None,
                    owner: self.spec.owner.clone(),
                    stamp_ms: self.started_ms,
                },
            },
            num_files: first.num_files,
        }
    }
}

/// Checks that the coordinator closes an empty connection. Even a frozen one would accept it.
fn probe(coordinator: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&coordinator, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.shutdown(Shutdown::Write)?;
    stream.read(&mut [0]).map(drop)
}
