//! The worker's entry point: starts its tasks, and runs its event loop until shutdown.

use std::pin::Pin;
use std::sync::Arc;

use muster_proto::leader::LeaderResolver;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::event_loop::EventLoop;
use crate::files::Files;
use crate::machine::UsageReporter;
use crate::options::Options;
use crate::shutdown::Shutdown;
use crate::startup::{self, Prepared};
use crate::task;
use crate::task_event::TaskEvent;
use crate::{coordinator_link, devices, rank_listener};

/// Runs a worker until `shutdown` or until the coordinator rejects it. All of its ranks have exited
/// when this returns; in a graceful shutdown, each rank exits only once it can do so without losing
/// a step. If the worker process dies instead, its ranks keep running, and the next daemon with the
/// same state directory adopts them.
///
/// # Errors
/// Returns an error if the worker cannot start, is rejected, or cannot hand over its stored files.
pub fn run(
    options: Options,
    shutdown: Shutdown,
) -> Pin<Box<dyn Future<Output = Result<(), Error>>>> {
    // Async code is compiled in the crate that polls it, and a release build does not optimize the
    // command line's crate. The trait object keeps the worker's tasks in this one.
    Box::pin(run_tasks(options, shutdown))
}

async fn run_tasks(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    let resolver = LeaderResolver::new(options.join.clone()).map_err(Error::BadAddress)?;
    let Some(Prepared {
        folder,
        gpu_claims: _gpu_claims,
        identity,
        members,
        listener,
        listener_address,
        host_options,
        worker,
        launch,
        gpus,
        adopted,
    }) = startup::prepare(&options, &shutdown).await?
    else {
        return Ok(());
    };
    let machine = options.machine.clone();
    let machine = UsageReporter::start(machine, folder.path().to_owned(), gpus.clone())
        .map_err(Error::io("cannot monitor this machine's utilization"))?;
    let (events, receiver) = mpsc::unbounded_channel();
    let health_events = events.clone();
    let report_faults = move |faults: Vec<(u32, String)>| {
        for (index, fault) in faults {
            let _ = health_events.send(TaskEvent::GpuFault { index, fault });
        }
        !health_events.is_closed()
    };
    devices::watch_health(gpus, report_faults).map_err(Error::io("cannot monitor the GPUs"))?;
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let files = Files::new(
        &options,
        resolver.clone(),
        Arc::clone(&members),
        launch.clone(),
    );
    let (file_requests, file_request_receiver) = mpsc::unbounded_channel();
    let mut event_loop = EventLoop::new(worker, launch, machine, events.clone());
    event_loop.exec.allows_unauthenticated = options.allows_exec;
    event_loop.set_health_check(options.health_check.clone());
    for (entry, handle) in adopted {
        event_loop.adopt(entry, handle);
    }
    let ready_to_register = event_loop.ready_to_register();
    task::spawn(rank_listener::accept(
        listener,
        events.clone(),
        file_requests,
        cancel.clone(),
    ));
    folder
        .publish_rank_listener(listener_address)
        .map_err(Error::state_folder(&options.state))?;
    let join = options.join.clone();
    let served_files = Arc::clone(&files);
    let file_host = host_options.clone();
    task::spawn(cancel.clone().run_until_cancelled_owned(async move {
        let connector = identity.connector(&events).await;
        let renewing = connector.clone().keep_renewing(join);
        task::spawn(cancel.clone().run_until_cancelled_owned(renewing));
        let serving = served_files.run(connector.clone(), file_host, file_request_receiver);
        task::spawn(cancel.clone().run_until_cancelled_owned(serving));
        ready_to_register.cancelled().await;
        coordinator_link::maintain_connection(
            resolver,
            members,
            connector,
            host_options,
            events,
            cancel,
        )
        .await;
    }));
    let immediate = shutdown.immediate.clone();
    event_loop.run(receiver, shutdown).await?;
    let handed_over = immediate.run_until_cancelled(files.hand_over()).await;
    handed_over.unwrap_or(Ok(()))
}
