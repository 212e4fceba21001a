//! The lifecycle of a rank that runs a user program which manages its own state. The program is
//! restarted in each new world. Between worlds, the rank holds only a preloaded interpreter. If the
//! program fails on one rank, it is restarted on all ranks.
//!
//! The keeper is the process that supervises a user's program.

mod completed;
mod messages;
mod monitor;
mod peers;
mod shutdown;
mod supervision;
mod watchdog;
mod world;

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Instant;

use muster_cluster::job::JobSpec;
use muster_collective::tcp;
use muster_program::jobs::ProgramSpec;
use muster_program::keeper::{ExitReason, Program};
use muster_program::launch::Launch;
use muster_program::launch::plan::LaunchPlan;
use muster_program::log_files::{LogFiles, RankLogs};
use muster_program::node::Node;
use muster_program::signals::catch_stop_signals;
use muster_proto::v1;
use muster_rank_engine::control::StandbyMessage;
use muster_rank_engine::machine::JobSettings;
use muster_rank_engine::{Control, RankError};
use muster_trainer::log_warning;
use v1::rank_report::Report;

use crate::class::CURRENT_EXE;
use crate::code::PrivateFolder;
use crate::shared::Shared;
use crate::transport::listen;

/// Placeholder settings: Muster does not track the steps, evaluations or checkpoints of such a job.
const SETTINGS: JobSettings = JobSettings {
    total_steps: 1,
    checkpoint_every: 1,
    checkpoint_keep: 1,
    checkpoint_keep_every: u64::MAX,
    evaluate_every: None,
    num_files: 0,
    is_optimizer_sharded: false,
    is_partitioned: false,
};

/// A rank and its program, across all worlds.
struct ProgramRunner<'a> {
    shared: &'a Arc<Shared>,
    spec: JobSpec,
    program_spec: ProgramSpec,
    private_folder: Option<&'a PrivateFolder>,
    /// The trace id of the submission.
    trace: Vec<u8>,
    host: IpAddr,
    listener: tcp::Listener,
    program: Program,
    exit_slot: Arc<ExitSlot>,
    /// Set when this process receives a stop signal. The program has probably received the signal
    /// too.
    was_signaled: Arc<AtomicBool>,
    /// The settings of this node's launcher, under `muster run`.
    node: Option<Node>,
    /// The log files of the running program.
    logs: Option<RankLogs>,
    /// The folder for the running program's hang samples, and its error file if it has no log files.
    error_folder: Option<muster_storage::TemporaryFolder>,
    /// The number of worlds that ended in a failure; `None` until this rank joins a world.
    num_failures: Option<u64>,
}

/// Passes the program's exit status from the thread that observes it.
#[derive(Default)]
struct ExitSlot {
    status: Mutex<Option<io::Result<ExitReason>>>,
    changed: Condvar,
}

impl ExitSlot {
    fn set(&self, status: io::Result<ExitReason>) {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner) = Some(status);
        self.changed.notify_all();
    }

    fn take(&self) -> Option<io::Result<ExitReason>> {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        status.take()
    }

    /// Returns the program's exit status if it exits before `deadline`.
    fn wait(&self, deadline: Instant) -> Option<io::Result<ExitReason>> {
        let status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        let remaining = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .changed
            .wait_timeout_while(status, remaining, |status| status.is_none());
        let (mut status, _) = waited.unwrap_or_else(PoisonError::into_inner);
        status.take()
    }
}

/// Runs a rank until the coordinator orders it to exit.
pub(crate) fn run_lifecycle(
    shared: &Arc<Shared>,
    assignment: &v1::Assignment,
    spec: JobSpec,
    program_spec: ProgramSpec,
    private_folder: Option<&PrivateFolder>,
    host: IpAddr,
) -> Result<(), RankError> {
    shared.update(|control| control.machine().on_prepared(SETTINGS, Some(0)));
    if spec.is_encrypted() {
        log_warning!(
            Service,
            "workers.encrypt does not cover a script's own connections (NCCL, gloo, TCPStore)"
        );
    }
    completed::warn_if_completed(&assignment.trace);
    let listener = listen(host, spec.is_encrypted())?;
    let exit_slot = Arc::new(ExitSlot::default());
    let thread_shared = Arc::clone(shared);
    let thread_slot = Arc::clone(&exit_slot);
    let container = program_spec.container.as_ref();
    let program = Program::new(Path::new(CURRENT_EXE), container, move |status| {
        thread_slot.set(status);
        thread_shared.wake_all();
    });
    let mut runner = ProgramRunner {
        shared,
        spec,
        program_spec,
        private_folder,
        trace: assignment.trace.clone(),
        host,
        listener,
        program: program.map_err(|error| keeper_lost(&error))?,
        exit_slot,
        was_signaled: catch_stop_signals().map_err(|error| {
            RankError::Fault(format!("cannot install signal handlers: {error}"))
        })?,
        node: Node::from_env().map_err(RankError::Failed)?,
        logs: None,
        error_folder: None,
        num_failures: None,
    };
    // Python reads this variable at its start, which is before the fork.
    let launch = runner.launch(vec![("PYTHONUNBUFFERED".to_owned(), "1".to_owned())], true);
    let log_files = runner
        .node
        .as_ref()
        .and_then(|node| node.log_files.as_ref());
    let modules = if log_files.is_some_and(LogFiles::has_redirects) || runner.is_per_node() {
        // A shell redirects the output, or the program is a launcher whose children do the imports.
        Some(Vec::new())
    } else {
        runner.program_spec.preload.clone()
    };
    let prepared = runner.program.prepare(&launch, modules.as_deref());
    prepared.map_err(|error| keeper_lost(&error))?;
    runner.report_ready(0);
    let next_world = || shared.wait_for(|control| control.next_world().map(Ok));
    let mut next = match assignment.generation {
        0 => runner.stand_by()?,
        _ => next_world()?,
    };
    while let Some(assignment) = next {
        match runner.run(&assignment) {
            Ok(()) => return Ok(()),
            Err(RankError::Closed) => {}
            Err(rank_error) => return Err(rank_error),
        }
        next = next_world()?;
    }
    Ok(())
}

impl ProgramRunner<'_> {
    /// Whether the program is the only one of its machine, and starts its own processes.
    fn is_per_node(&self) -> bool {
        self.spec.resources().per_node
    }

    /// Reports that the rank is listening, and has its files for the world `generation`. The launcher
    /// of a local run moves no files, so its ranks are ready for every world at once.
    fn report_ready(&self, generation: u64) {
        let address = self.listener.addr().to_string();
        let ready = Report::Ready(v1::Ready {
            address: address.clone(),
            replication_address: address,
            generation: self.node.is_none().then_some(generation),
        });
        self.shared.update(|control| control.report(ready));
    }

    /// Gets the script's files for a world. The other ranks wait for this one's address until then.
    fn prepare_files(&self, assignment: &v1::Assignment) -> Result<(), RankError> {
        if (assignment.earlier_outputs.as_ref()).is_some_and(|it| it.is_pending) {
            return Ok(());
        }
        if let Some(private_folder) = self.private_folder {
            private_folder.begin_world(self.shared, assignment)?;
        }
        if self.node.is_none() {
            self.report_ready(assignment.generation);
        }
        Ok(())
    }

    /// Waits on standby for the next world. There is no state to replicate, so the process is
    /// always ready to join.
    fn stand_by(&self) -> Result<Option<v1::Assignment>, RankError> {
        let next = loop {
            match self
                .shared
                .wait_for(|control| control.next_standby_message().map(Ok))?
            {
                StandbyMessage::World(assignment) => break Some(assignment),
                StandbyMessage::ExitOrdered => break None,
                StandbyMessage::Event(_) => {}
                StandbyMessage::Follow(follow) => {
                    let others = follow.ranks.iter().chain(&follow.others);
                    let following = Report::Following(v1::Following {
                        step: Some(0),
                        reached: others.map(|other| other.process).collect(),
                        ..v1::Following::default()
                    });
                    self.shared.update(|control| control.report(following));
                }
            }
        };
        self.shared.update(Control::close_mailbox);
        Ok(next)
    }

    fn launch(&self, variables: Vec<(String, String)>, is_first: bool) -> Launch {
        let node = self.node.as_ref();
        let threads = node.map_or(self.program_spec.threads, |node| node.threads);
        // Libraries read this variable when they are imported, so preloading needs it too.
        let threads = threads.map(|threads| ("OMP_NUM_THREADS".to_owned(), threads.to_string()));
        Launch {
            command: self.program_spec.command.clone(),
            folder: self.program_spec.folder.clone(),
            // The user's variables take precedence.
            variables: variables
                .into_iter()
                .chain(threads)
                .chain(self.program_spec.variables.clone())
                .collect(),
            plan: Some(LaunchPlan {
                is_first,
                ..self.program_spec.plan.clone()
            }),
        }
    }
}

fn keeper_lost(error: &io::Error) -> RankError {
    RankError::Fault(format!(
        "lost the process that supervises its program: {error}"
    ))
}
