//! Gathers the fixed set of tasks that Slurm or ssh has started. The first task listens on one of
//! several ports. Each other task finds it, and sends its number and its GPUs.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use muster_program::polling::next_pause;
use muster_runs::failure::Failure;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::connection::{FirstTask, RETRY_DELAY, RunState};
use super::dial::{Attempt, dial, resolve};
use super::handshake::Trust;
use super::listener::{Listener, Peer};
use super::outage::{Admission, Place, Redial};
use super::rendezvous::{RENDEZVOUS_TIMEOUT, Rendezvous};
use super::task::Task;
use crate::gpu_pool::TaskGpu;
use crate::identity::machine_name;

/// The first message of a task. The reply is the [`FirstTask`], or `None` if it has been replaced.
#[derive(Serialize, Deserialize)]
enum Hello {
    Join {
        number: u32,
        gpus: Vec<TaskGpu>,
    },
    /// The first task's id proves that the caller was admitted, even if the run has no secret.
    Rejoin(FirstTask),
}

/// Listens for the other tasks. `state` is the state directory.
pub(super) async fn open(
    task: &Task,
    trust: Trust,
    state: &Path,
    join_timeout: Duration,
) -> Result<Rendezvous, Failure> {
    let socket = listen(task).await?;
    let rendezvous = Rendezvous {
        num_tasks: task.num_tasks,
        join_timeout,
        first: FirstTask::this_process()?,
        folder: state.to_owned(),
        key_files: trust.publish(),
        ..Rendezvous::default()
    };
    // This receiver makes `finish` wait for the tasks that have not connected yet.
    let states = rendezvous.state.subscribe();
    let is_authenticated = !matches!(trust, Trust::Anyone);
    let listener = Listener::new(socket, &task.step, trust);
    let admitting = admit_tasks(rendezvous.clone(), listener, states, is_authenticated);
    tokio::spawn(admitting);
    Ok(rendezvous)
}

async fn listen(task: &Task) -> Result<TcpListener, Failure> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
    for port in &task.ports {
        match TcpListener::bind(("0.0.0.0", *port)).await {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(Failure::failed(format!(
        "cannot listen for the other tasks of step {}: {last_error}; tried ports {:?}",
        task.step, task.ports
    )))
}

/// Admits each task, and admits it again after an outage.
async fn admit_tasks(
    rendezvous: Rendezvous,
    mut listener: Listener<Hello>,
    states: watch::Receiver<RunState>,
    is_authenticated: bool,
) {
    let mut awaited_tasks = Some(states);
    let serve = |connection| {
        let states = rendezvous.state.subscribe();
        tokio::spawn(rendezvous.clone().serve(connection, states, || ()));
    };
    while let Some(peer) = listener.next().await {
        let Peer {
            mut connection,
            hello,
            host,
        } = peer;
        let (number, gpus) = match hello {
            Hello::Join { number, gpus } => (number, gpus),
            Hello::Rejoin(first) => {
                // The steps of a requeued job have the same names and ports as before.
                let reply = (first == rendezvous.first).then_some(first);
                if connection.send(&reply).await.is_ok() && reply.is_some() {
                    serve(connection);
                }
                continue;
            }
        };
        // A task connects again if its attempt has timed out.
        let is_allowed = is_authenticated || !rendezvous.gpus.borrow().contains_key(&number);
        if !is_allowed
            || !(1..rendezvous.num_tasks).contains(&number)
            || connection.send(&Some(&rendezvous.first)).await.is_err()
        {
            continue;
        }
        rendezvous
            .gpus
            .send_modify(|all| drop(all.insert(number, gpus)));
        rendezvous.host.send_replace(host);
        serve(connection);
        if rendezvous.has_all_tasks(&rendezvous.gpus.borrow()) {
            drop(awaited_tasks.take());
            rendezvous.remove_key_files();
        }
    }
}

/// Connects to the first task, trying each candidate host and port until the timeout. Also returns
/// the address that has answered.
pub(super) async fn connect(
    task: &Task,
    trust: &Trust,
    gpus: &[TaskGpu],
) -> Result<(Admission, SocketAddr), Failure> {
    let number = task.number;
    let hello = Hello::Join {
        number,
        gpus: gpus.to_vec(),
    };
    let worker = match task.local_index {
        0 => machine_name(),
        index => format!("{}-{index}", machine_name()),
    };
    let start = Instant::now();
    let search = async {
        loop {
            let mut refusal = None;
            for host in &task.hosts {
                // The first task listens only on IPv4.
                let Some(ip) = resolve(host).await.into_iter().find(IpAddr::is_ipv4) else {
                    continue;
                };
                for port in &task.ports {
                    let address = SocketAddr::new(ip, *port);
                    match dial(address, &task.step, trust, &hello).await {
                        Attempt::Answered {
                            connection,
                            reply: first,
                        } => {
                            let place = Place {
                                first,
                                number,
                                worker,
                            };
                            return Ok((Admission { connection, place }, address));
                        }
                        Attempt::Refused(reason) => refusal = Some(reason),
                        Attempt::PortClosed | Attempt::Unanswered => {}
                    }
                }
            }
            // A refusal is not authenticated, so it counts only if no other port has the first
            // task.
            if let Some(refusal) = refusal {
                let step = &task.step;
                let reason = refusal.describe("this node");
                return Err(Failure::bad_input(format!(
                    "cannot join step {step}: {reason}"
                )));
            }
            // There is no notification when the first task starts listening, so poll.
            sleep(next_pause(RETRY_DELAY, start.elapsed())).await;
        }
    };
    timeout(RENDEZVOUS_TIMEOUT, search).await.map_err(|_| {
        Failure::failed(format!(
            "cannot find the first task of step {} within {} s, at {} on ports {:?}",
            task.step,
            RENDEZVOUS_TIMEOUT.as_secs(),
            task.hosts.join(" or "),
            task.ports
        ))
    })?
}

/// Tries once to join the first task at `address` again.
pub(super) async fn redial(
    task: &Task,
    trust: &Trust,
    address: SocketAddr,
    place: Place,
) -> Redial {
    let hello = Hello::Rejoin(place.first.clone());
    match dial::<Option<FirstTask>>(address, &task.step, trust, &hello).await {
        Attempt::Answered {
            connection,
            reply: Some(_),
        } => Redial::Admitted(Box::new(Admission { connection, place })),
        Attempt::Answered { .. } | Attempt::Refused(_) => {
            Redial::Refused(format!("another run listens at {address}"))
        }
        Attempt::PortClosed => Redial::PortClosed,
        Attempt::Unanswered => Redial::Unanswered,
    }
}

#[cfg(test)]
mod tests;
