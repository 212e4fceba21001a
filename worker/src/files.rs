//! The worker's file store: a cache of the inputs of jobs, and copies of checkpoints whose folder
//! is not shared. Ranks and other workers reach it only through this daemon.
//!
//! 1. `leader`: calls to the leader. `peers`: transfers between workers. `wire`: their messages.
//! 2. `transfers`: fetching a file, and giving it a second copy.
//! 3. `ranks`: the requests of this worker's ranks.
//! 4. `holder`: the stream on which the worker lists its files and receives orders.
//! 5. `outputs`: reading the files that a program wrote; `stored_outputs`: keeping them, as
//!    `packer` receives them.
//!    `unstored`: the record of those that are not kept yet.
//! 6. `job_files`: the orders to measure or delete a job's files.

mod holder;
mod job_files;
mod leader;
mod outputs;
mod packer;
mod peers;
mod ranks;
mod stored_outputs;
mod transfers;
mod unstored;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use muster_filestore::{FileStore, names};
use muster_proto::leader::LeaderResolver;
use muster_proto::v1;
use muster_security::Connector;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use crate::child::LaunchOptions;
use crate::error::Error;
use crate::host::HostOptions;
use crate::members::Members;
use crate::options::Options;
use holder::Status;
use transfers::Transfers;

/// The variable that marks the workers of a run on one machine, which have no files to exchange.
pub const ONE_MACHINE_ENV_VAR: &str = "MUSTER_TREE_ONE_MACHINE";

/// The total time for which a worker that is shutting down waits while none of its files is being
/// stored or sent. Spot instances and Kubernetes usually allow at least 30 s.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(20);
const HAND_OVER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The file store and the tasks that serve it.
#[derive(Debug)]
pub(crate) struct Files {
    worker: String,
    store: FileStore,
    resolver: LeaderResolver,
    members: Arc<Members>,
    launch: LaunchOptions,
    status: Arc<Status>,
    outgoing: TaskTracker,
    max_output_bytes: u64,
}

impl Files {
    pub(crate) fn new(
        options: &Options,
        resolver: LeaderResolver,
        members: Arc<Members>,
        launch: LaunchOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            worker: options.name.clone(),
            store: FileStore::open(launch.state_folder.join("files")),
            resolver,
            members,
            launch,
            status: Arc::new(Status::new(options.trusts_checkpoint_folders)),
            outgoing: TaskTracker::default(),
            max_output_bytes: options.max_output_bytes,
        })
    }

    /// Serves the store until the future is dropped.
    pub(crate) async fn run(
        self: Arc<Self>,
        connector: Connector,
        host: HostOptions,
        mut requests: mpsc::UnboundedReceiver<(v1::RankHello, TcpStream)>,
    ) {
        let leader =
            leader::Leader::new(self.resolver.clone(), Arc::clone(&self.members), connector);
        let transfers = Arc::new(Transfers::new(
            &self.worker,
            self.store.clone(),
            unstored::Unstored::new(&self.launch.state_folder),
            leader,
            self.outgoing.clone(),
            self.max_output_bytes,
        ));
        let serving_ranks = async {
            while let Some((hello, stream)) = requests.recv().await {
                if let Some(job) = ranks::authenticate(&self.launch.registry, &hello) {
                    let transfers = Arc::clone(&transfers);
                    let status = Arc::clone(&self.status);
                    crate::task::spawn(ranks::serve(transfers, status, job, stream));
                }
            }
        };
        let holding = async {
            if std::env::var_os(ONE_MACHINE_ENV_VAR).is_none() {
                holder::run(&transfers, &self.status, &self.launch, &host).await;
            }
        };
        tokio::join!(serving_ranks, holding);
    }

    /// Waits until this worker's checkpoint files and outputs have enough copies elsewhere.
    pub(crate) async fn hand_over(&self) -> Result<(), Error> {
        let folders = self.store.listings();
        let unstored = unstored::Unstored::new(&self.launch.state_folder).names();
        let has_outputs = self.max_output_bytes > 0 && unstored.is_ok_and(|it| !it.is_empty());
        let released = async {
            tokio::select! {
                is_released = self.status.leave(has_outputs) => Some(is_released),
                () = self.until_stalled() => None,
            }
        };
        if !has_outputs && folders.iter().all(|it| names::is_inputs_folder(&it.folder)) {
            // A job that was sent its code may just have ended, which only the leader knows.
            if !folders.is_empty() && self.max_output_bytes > 0 && self.status.is_connected() {
                released.await.ok_or(Error::HandOver)?;
            }
            return Ok(());
        }
        tracing::info!("waiting for other machines to copy this worker's checkpoints and outputs");
        if released.await != Some(true) {
            return Err(Error::HandOver);
        }
        Ok(())
    }

    /// Returns once a hand-over has waited for too long. Each transfer has its own time limits.
    async fn until_stalled(&self) {
        let mut waited = Duration::ZERO;
        while waited < HAND_OVER_TIMEOUT {
            tokio::time::sleep(HAND_OVER_POLL_INTERVAL).await;
            if self.outgoing.is_empty() {
                waited += HAND_OVER_POLL_INTERVAL;
            }
        }
    }
}
