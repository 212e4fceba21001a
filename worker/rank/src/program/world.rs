//! Runs a user program in one world. The ranks connect, and each starts a copy of the program. Rank
//! 0 serves the key-value store through which the copies find each other.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use muster_collective::{DirectPeers, Error as CollectiveError, Group, Revoker, TopologyOptions};
use muster_collective::{ports, tcp};
use muster_program::environment::Framework;
use muster_program::failure::log_length;
use muster_program::hang::{HangPolicy, Observer};
use muster_program::launch::Launch;
use muster_program::pmi::Pmi;
use muster_program::store::Store;
use muster_proto::{convert, v1};
use muster_rank_engine::machine::{RankPlan, WorldStart};
use muster_rank_engine::process;
use muster_rank_engine::{RankError, fatal};
use muster_trainer::log_warning;

use super::monitor::{Milestones, PeerMonitor};
use super::peers::PeerInfo;
use super::watchdog::Watchdog;
use super::{ProgramRunner, keeper_lost};
use crate::connect::{membership, parse, token};
use crate::environment;
use crate::transport::cannot_listen;

impl ProgramRunner<'_> {
    /// Runs the program in a world until the job ends. Returns [`RankError::Closed`] if another
    /// world will follow.
    pub(super) fn run(&mut self, assignment: &v1::Assignment) -> Result<(), RankError> {
        let generation = assignment.generation;
        let start = match &assignment.recovery {
            Some(recovery) => WorldStart::Recovery {
                is_evaluated: recovery.evaluated,
            },
            None => WorldStart::Cold,
        };
        let plan = RankPlan {
            generation,
            rank: assignment.rank,
            size: assignment.num_ranks(),
            first_step: 0,
            start,
            committed: 0,
        };
        let revoker = Revoker::default();
        let control_revoker = revoker.clone();
        let revoke = process::Revoker(Box::new(move || control_revoker.revoke()));
        if !self.shared.update(|control| control.enter(plan, revoke)) {
            return Err(RankError::Closed);
        }
        self.prepare_files(assignment)?;
        let peers = self.shared.wait_for(|control| control.peers(generation))?;
        let addresses = parse(&convert::addresses(&peers).map_err(|error| fatal(&error))?)?;
        let mut group = self.connect(assignment, &addresses, &revoker)?;
        let is_rank_zero = assignment.rank == 0;
        let has_store = is_rank_zero && !self.is_per_node();
        let store = has_store.then(|| Store::start(self.host)).transpose();
        let store = store.map_err(|error| {
            RankError::Fault(format!("cannot start the rendezvous store: {error}"))
        })?;
        let hosts: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).collect();
        let is_mpi = self.program_spec.framework == Some(Framework::Mpi);
        let pmi = (is_rank_zero && is_mpi).then(|| Pmi::start(self.host, &hosts));
        let pmi = pmi.transpose();
        let pmi = pmi.map_err(|error| cannot_listen(self.host, &error))?;
        let (reservation, free_address) =
            ports::reserve(self.host).map_err(|error| cannot_listen(self.host, &error))?;
        let gpu_variable = |name: &str| {
            let value = assignment.cuda.and_then(|_| std::env::var(name).ok());
            value.unwrap_or_default()
        };
        let local_info = PeerInfo {
            store: store.as_ref().map(Store::address),
            free_address: pmi.as_ref().map_or(free_address, Pmi::address),
            node: self.node.as_ref().and_then(|node| node.index),
            num_failures: self.num_failures,
            gpu: gpu_variable("CUDA_VISIBLE_DEVICES"),
            gpu_set: gpu_variable("MUSTER_RANK_GPU_SET"),
        };
        let timeout = Duration::from_millis(assignment.collective_timeout_ms);
        environment::compare(
            &mut group,
            self.num_failures.is_some(),
            self.shared,
            timeout,
        )?;
        let peer_infos = group
            .all_gather(local_info.encode(), timeout)
            .map_err(|error| self.on_collective_error(generation, &error))?;
        // All ranks have chosen their ports. Another job could take this one before the program.
        drop(reservation);
        let mut launch = self.launch_in_world(assignment, &hosts, &peer_infos)?;
        let milestones = Arc::<Milestones>::default();
        let monitor = PeerMonitor {
            shared: Arc::clone(self.shared),
            generation,
            milestones: Arc::clone(&milestones),
            awaits_first_rank: self.program_spec.ends_with_first_rank,
            store,
            pmi,
            watchdog: self.install_watchdog(assignment, &mut launch),
        };
        thread::Builder::new()
            .name("watch".to_owned())
            .spawn(move || monitor.run(group))
            .map_err(|error| {
                RankError::Fault(format!(
                    "cannot spawn a thread to monitor the peers: {error}"
                ))
            })?;
        let log_start = log_length();
        self.set_running(true);
        let started = self.program.run(launch);
        started.map_err(|error| keeper_lost(&error))?;
        let result = self.supervise(assignment, &milestones, log_start);
        self.logs = None;
        self.error_folder = None;
        self.set_running(false);
        result
    }

    fn install_watchdog(
        &self,
        assignment: &v1::Assignment,
        launch: &mut Launch,
    ) -> Option<Watchdog> {
        let policy = self.program_spec.hang_policy;
        // The watchdog samples one process for each rank.
        if policy == HangPolicy::Off || self.is_per_node() {
            return None;
        }
        let folder = self.error_folder.as_ref();
        let observer =
            folder.map(|it| Observer::install(it.path(), launch, assignment.num_ranks()));
        if observer.is_none() {
            log_warning!(
                Service,
                "cannot watch for hangs: the temporary directory is not writable"
            );
        }
        Some(Watchdog::new(self.shared, assignment, policy, observer))
    }

    fn connect(
        &self,
        assignment: &v1::Assignment,
        addresses: &[SocketAddr],
        revoker: &Revoker,
    ) -> Result<Group, RankError> {
        let group = tcp::connect(
            &self.listener,
            TopologyOptions::new(membership(assignment), DirectPeers::Only([].into())),
            addresses,
            token(assignment)?,
            Duration::from_millis(assignment.detect_ms.max(1)),
            revoker,
            Duration::from_millis(assignment.collective_timeout_ms),
        );
        group.map_err(|error| self.on_collective_error(assignment.generation, &error))
    }

    fn on_collective_error(&self, generation: u64, error: &CollectiveError) -> RankError {
        self.shared
            .update(|control| control.on_collective_error(generation, error))
    }
}
