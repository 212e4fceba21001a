//! The entry point of a rank process: reads the environment, talks to the worker over two sockets,
//! and chooses the exit code. The process keeps running for a limited time if the worker daemon is
//! down.

use std::io::{self, Write as _};
use std::net::{IpAddr, TcpStream};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use muster_cluster::device::{GPU_FAULT_EXIT_CODE, GpuError};
use muster_program::attached::last_restart;
use muster_program::skipping;
use muster_proto::{frame, v1};
use muster_rank_engine::ProcessExit;
use muster_trainer::log_warning;
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_rank::Message;

use crate::checkpoints::{self, Commits};
use crate::class::class_for;
use crate::cluster_files::ClusterFiles;
use crate::daemon_connection::{Channel, DaemonEndpoint};
use crate::failpoints;
use crate::leave;
use crate::lifecycle::run_lifecycle;
use crate::parent_watch::exit_with_tree_root;
use crate::prepare::Build;
use crate::records;
use crate::resources::Heap;
use crate::shared::Shared;
use crate::slow_restart::correct_report;

/// Runs a rank process started by a worker. `build` creates the job's model, `heap` reports free
/// memory, and `canary` returns the digest of a fixed computation, which shows whether two machines
/// give identical results.
pub fn rank_main(build: Build, heap: Heap, canary: fn() -> String) -> ExitCode {
    match start(build, heap, canary) {
        Ok(ProcessExit::Completed) => ExitCode::SUCCESS,
        // The worker reports the exit, together with the last line of the log.
        Ok(ProcessExit::Fault { message, exit_code }) => {
            muster_program::failure::end_log_line();
            let _ = writeln!(io::stderr(), "error: {message}");
            ExitCode::from(exit_code)
        }
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            // The log may have been closed when the worker exited.
            let _ = writeln!(io::stderr(), "error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start(build: Build, heap: Heap, canary: fn() -> String) -> anyhow::Result<ProcessExit> {
    let variable = |name: &str| {
        std::env::var(name)
            .with_context(|| format!("{name} is not set; ranks are started by `muster worker`"))
    };
    if std::env::var_os("MUSTER_TREE").is_some() {
        exit_with_tree_root()?;
    }
    raise_oom_score();
    exit_on_gpu_fault_panic();
    let host: IpAddr = variable("MUSTER_RANK_HOST")?
        .parse()
        .context("MUSTER_RANK_HOST is not an IP address")?;
    let number = |name: &str| {
        let text = variable(name)?;
        text.parse::<u64>()
            .with_context(|| format!("{name} is {text:?}; expected a number"))
    };
    let daemon = DaemonEndpoint {
        file: variable("MUSTER_RANK_DOOR")?.into(),
        token: variable("MUSTER_RANK_TOKEN")?.into_bytes(),
        orphan_timeout: Duration::from_millis(number("MUSTER_RANK_ORPHAN_MS")?),
    };
    let key = v1::RankKey {
        job: variable("MUSTER_RANK_JOB")?,
        history: number("MUSTER_RANK_HISTORY")?,
        generation: number("MUSTER_RANK_GENERATION")?,
        rank: u32::try_from(number("MUSTER_RANK_RANK")?)
            .context("MUSTER_RANK_RANK is too large")?,
        process: number("MUSTER_RANK_PROCESS")?,
    };
    run_rank(&daemon, &key, build, heap, canary, host)
}

/// Reports a faulty GPU to the worker if a panic names one. The tensor library panics on some CUDA
/// errors, also in its own threads.
fn exit_on_gpu_fault_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        default_hook(info);
        let is_fault = |line: &&str| GpuError::classify(line) == Some(GpuError::Hardware);
        let message = info.payload_as_str().unwrap_or_default();
        if let Some(line) = message.lines().find(is_fault) {
            let _ = writeln!(io::stderr(), "error: {}", line.trim());
            std::process::exit(GPU_FAULT_EXIT_CODE.into());
        }
    }));
}

/// Makes the OOM killer prefer this process. Losing a rank is cheaper than losing any other
/// process, since the remaining ranks continue training.
pub(crate) fn raise_oom_score() {
    const FILE: &str = "/proc/self/oom_score_adj";
    let current = std::fs::read_to_string(FILE).ok();
    let current = current.and_then(|score| score.trim().parse::<i32>().ok());
    if current.is_some_and(|score| score < 500) {
        // Best effort: some systems do not allow this.
        let _ = std::fs::write(FILE, "500");
    }
}

/// Runs one rank, across restarts of its worker daemon.
fn run_rank(
    daemon: &DaemonEndpoint,
    key: &v1::RankKey,
    build: Build,
    heap: Heap,
    canary: fn() -> String,
    host: IpAddr,
) -> anyhow::Result<ProcessExit> {
    failpoints::hit_without_state(key, "begin");
    let Some((assignment, control)) = daemon.first_assignment(key)? else {
        return Ok(ProcessExit::Orphaned);
    };
    let class = class_for(&assignment, canary).context("cannot read the rank's executable")?;
    let Some(bulk) = daemon.connections(Channel::Bulk).next(key) else {
        return Ok(ProcessExit::Orphaned);
    };
    let (sender, records) = channel();
    let shared = Arc::new(Shared::new(
        assignment.clone(),
        control.try_clone()?,
        sender,
        ClusterFiles::new(daemon.clone(), key.clone()),
    ));
    leave::register(&shared);
    report_delays(Arc::clone(&shared), assignment.detect_ms)?;
    let store = checkpoints::open(&shared, &assignment.checkpoint_folder, host);
    let commits = Commits::start(&shared, &store, &assignment)?;
    let reader_shared = Arc::clone(&shared);
    let endpoint = daemon.clone();
    thread::Builder::new()
        .name("orders".to_owned())
        .spawn(move || receive_directives(&reader_shared, control, &endpoint, commits))?;
    records::start(&shared, records, bulk, daemon.clone())?;
    let result = run_lifecycle(&shared, &assignment, store, (build, heap), &class, host);
    match shared.update(|control| control.resolve_exit(result)) {
        ProcessExit::Reported => {
            shared.wait(|control| control.is_exit_ordered().then_some(()));
            Ok(ProcessExit::Reported)
        }
        // The job's events have the reason, and the job recovers without this process.
        ProcessExit::Fault {
            message,
            exit_code: 1,
        } if shared.update(|control| control.is_exit_announced()) => {
            tracing::info!("exiting: {message}");
            Ok(ProcessExit::Reported)
        }
        exit => Ok(exit),
    }
}

/// Spawns a thread that periodically reports long-running activities until the process exits.
fn report_delays(shared: Arc<Shared>, detect_ms: u64) -> io::Result<()> {
    const REPORT_INTERVAL: Duration = Duration::from_secs(10);
    // The coordinator waits twice `detect_ms` for the first answer of a closing rank.
    let poll_interval = Duration::from_millis((detect_ms / 2).clamp(50, 2_000));
    let monitor = move || {
        let mut last_report = Duration::ZERO;
        loop {
            thread::sleep(poll_interval);
            let now = shared.now();
            let own_skipping = skipping::own_report(REPORT_INTERVAL);
            shared.update(|control| {
                if let Some(own) = own_skipping {
                    control.on_skipping(own.num_skipped, own.num_to_skip, now);
                }
                if let Some(closing) = control.closing(now) {
                    control.report_best_effort(Report::Closing(closing));
                }
            });
            if now < last_report + REPORT_INTERVAL {
                continue;
            }
            if let Some(busy) = shared.update(|control| control.busy(now))
                && let Some(busy) = correct_report(busy, last_restart(), REPORT_INTERVAL)
                && !muster_program::input::was_at_prompt(REPORT_INTERVAL)
            {
                last_report = now;
                shared.update(|control| control.report_best_effort(Report::Busy(busy)));
            }
        }
    };
    thread::Builder::new()
        .name("activity".to_owned())
        .spawn(monitor)?;
    Ok(())
}

/// Receives directives from the worker daemon, reconnecting whenever it restarts.
fn receive_directives(
    shared: &Shared,
    mut control: TcpStream,
    daemon: &DaemonEndpoint,
    mut commits: Commits,
) {
    let mut connections = daemon.connections(Channel::Control { is_new: false });
    loop {
        read_directives(&mut control, &mut commits);
        let next = connections.next(&shared.key());
        let next = next.and_then(|stream| Some((stream.try_clone().ok()?, stream)));
        let Some((writer, reader)) = next else {
            shared.exit_without_worker();
        };
        tracing::info!("reconnected to the worker daemon");
        shared.reconnect_control(writer);
        control = reader;
    }
}

/// Handles a daemon's messages until the connection ends.
fn read_directives(control: &mut TcpStream, commits: &mut Commits) {
    loop {
        match frame::read::<v1::ToRank>(control) {
            Ok(Some(v1::ToRank {
                message: Some(message),
            })) => {
                if let Message::Directive(directive) = &message
                    && matches!(directive.directive, Some(Directive::KeepWaiting(_)))
                {
                    skipping::record_in_job();
                }
                commits.handle(message);
            }
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(error) => {
                return log_warning!(Service, %error, "the control connection to the worker failed");
            }
        }
    }
}
