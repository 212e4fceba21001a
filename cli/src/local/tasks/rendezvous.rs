//! The rendezvous protocol between the tasks (`muster` processes) of a multi-machine run. The first
//! task listens. Each other task connects and sends the step name, which identifies the run. The
//! first task echoes the name back. Later it sends one line with the worker settings, and then one
//! line with the run's exit code.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::task::Task;
use crate::failure::{Failure, Outcome, numeric_exit_code};

/// The rendezvous timeout. Slurm starts all tasks together, but a machine may be slow.
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for one address, and the delay before all addresses are retried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The time limit for the other tasks to stop their workers.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The worker settings that the first task sends to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerSettings {
    /// The coordinator addresses.
    pub(crate) join: Vec<String>,
    /// The number of CPU ranks per machine.
    pub(crate) slots: u32,
    /// The number of compute threads per rank.
    pub(crate) threads: usize,
    /// The GPUs to offer, in the format of `muster worker --gpus`.
    pub(crate) gpus: String,
}

/// The first task's side of the rendezvous.
#[derive(Debug)]
pub(crate) struct Rendezvous {
    pub(crate) num_tasks: u32,
    /// The address at which the other tasks reach this machine, known once one has connected.
    host: watch::Receiver<Option<IpAddr>>,
    settings: watch::Sender<Option<WorkerSettings>>,
    code: watch::Sender<Option<u8>>,
    /// Whether all other tasks have connected, and whether all have disconnected.
    all_connected: watch::Receiver<bool>,
    all_disconnected: watch::Receiver<bool>,
}

/// Returns the handshake line.
fn handshake_line(task: &Task) -> String {
    format!("muster {}", task.step)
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

/// Returns the connection if the peer sends the expected handshake line.
async fn accept_handshake(stream: TcpStream, handshake: &str) -> Option<BufReader<TcpStream>> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    // The peer is not authenticated yet, so limit the line length.
    let read = (&mut stream).take(200).read_line(&mut line).await;
    (read.is_ok() && line.trim_end() == handshake).then_some(stream)
}

impl Rendezvous {
    /// Listens for the other tasks.
    pub(super) async fn open(task: &Task) -> Result<Self, Failure> {
        let listener = listen(task).await?;
        let (settings, settings_rx) = watch::channel(None);
        let (code, code_rx) = watch::channel(None);
        let (host_tx, host) = watch::channel(None);
        let (connected, all_connected) = watch::channel(false);
        let (disconnected, all_disconnected) = watch::channel(false);
        let (handshake, num_others) = (handshake_line(task), task.num_tasks as usize - 1);
        tokio::spawn(async move {
            let mut others = JoinSet::new();
            while others.len() < num_others {
                let Ok((stream, _)) = listener.accept().await else {
                    // This usually means too many open files. There is no notification when one is
                    // closed, so poll.
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                let host = stream.local_addr().ok().map(|address| address.ip());
                if let Ok(Some(stream)) =
                    timeout(CONNECT_TIMEOUT, accept_handshake(stream, &handshake)).await
                {
                    host_tx.send_replace(host);
                    let handshake = handshake.clone();
                    others.spawn(serve(
                        stream,
                        handshake,
                        settings_rx.clone(),
                        code_rx.clone(),
                    ));
                }
            }
            connected.send_replace(true);
            while others.join_next().await.is_some() {}
            disconnected.send_replace(true);
        });
        Ok(Self {
            num_tasks: task.num_tasks,
            host,
            settings,
            code,
            all_connected,
            all_disconnected,
        })
    }

    /// Returns the address at which the other tasks reach this machine.
    pub(crate) async fn host(&self) -> Result<IpAddr, Failure> {
        let mut host = self.host.clone();
        let result = timeout(RENDEZVOUS_TIMEOUT, host.wait_for(Option::is_some)).await;
        let address = result.ok().and_then(|changed| *changed.ok()?);
        address.ok_or_else(|| {
            let seconds = RENDEZVOUS_TIMEOUT.as_secs();
            Failure::failed(format!(
                "no other machine connected within {seconds} s; under srun, check that \
                 every task runs the same command"
            ))
        })
    }

    /// Waits until all other tasks have connected.
    pub(super) fn wait_for_all(&self) -> impl Future<Output = ()> + use<> {
        let mut all_connected = self.all_connected.clone();
        async move {
            let _ = all_connected.wait_for(|connected| *connected).await;
        }
    }

    /// Returns one task's share of `number` processes.
    pub(crate) fn processes_per_task(&self, number: u32) -> u32 {
        number.div_ceil(self.num_tasks)
    }

    /// Sends the worker settings to the other tasks.
    pub(crate) fn send_worker_settings(&self, settings: WorkerSettings) {
        self.settings.send_replace(Some(settings));
    }

    /// Sends the run's exit code to the other tasks and waits until their workers have exited.
    /// Later calls do nothing.
    pub(crate) async fn finish(&self, outcome: &Outcome) {
        let is_first_call = self.code.send_if_modified(|sent| {
            let is_first = sent.is_none();
            sent.get_or_insert_with(|| numeric_exit_code(outcome));
            is_first
        });
        if is_first_call {
            // A task whose machine has failed never disconnects.
            let _ = timeout(
                SHUTDOWN_TIMEOUT,
                self.all_disconnected
                    .clone()
                    .wait_for(|disconnected| *disconnected),
            )
            .await;
        }
    }
}

/// Sends the worker settings and the exit code to one task, then waits for it to disconnect.
async fn serve(
    mut stream: BufReader<TcpStream>,
    handshake: String,
    mut settings: watch::Receiver<Option<WorkerSettings>>,
    mut code: watch::Receiver<Option<u8>>,
) {
    // Write errors mean that the task has exited, which is handled as a worker failure.
    let _ = stream.write_all(format!("{handshake}\n").as_bytes()).await;
    let settings = tokio::select! {
        biased;
        Ok(settings) = settings.wait_for(Option::is_some) => settings.clone(),
        _ = code.wait_for(Option::is_some) => None,
    };
    if let Some(settings) = settings {
        let _ = stream
            .write_all(format!("{}\n", serde_json::json!(settings)).as_bytes())
            .await;
    }
    let code = code
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|code| *code);
    let sent = stream
        .write_all(format!("{}\n", code.unwrap_or(1)).as_bytes())
        .await;
    if sent.is_ok() {
        let _ = stream.read(&mut [0]).await;
    }
}

/// A connection to the first task, held by each of the other tasks.
pub(super) struct FirstTaskConnection(BufReader<TcpStream>);

/// The first task's message after it has prepared its job.
pub(super) enum SetupMessage {
    WorkerSettings(WorkerSettings),
    /// The run exited with this code before it needed workers.
    Exit(u8),
}

/// Resolves a host to an IPv4 address, because the first task listens only on IPv4.
async fn resolve_ipv4(host: &str) -> Option<IpAddr> {
    let addresses = tokio::net::lookup_host((host, 0)).await.ok()?;
    addresses.map(|address| address.ip()).find(IpAddr::is_ipv4)
}

/// Connects to the first task if it listens on this address.
async fn try_connect(address: (IpAddr, u16), handshake: &str) -> Option<FirstTaskConnection> {
    let mut stream = BufReader::new(TcpStream::connect(address).await.ok()?);
    let sent = stream.write_all(format!("{handshake}\n").as_bytes()).await;
    let reply = read_line(&mut stream).await.ok().filter(|_| sent.is_ok())?;
    (reply.trim_end() == handshake).then_some(FirstTaskConnection(stream))
}

/// Finds the first task.
pub(super) async fn connect(task: &Task) -> Result<FirstTaskConnection, Failure> {
    let handshake = handshake_line(task);
    let search = async {
        loop {
            for host in &task.hosts {
                let Ok(Some(ip)) = timeout(CONNECT_TIMEOUT, resolve_ipv4(host)).await else {
                    continue;
                };
                for port in &task.ports {
                    if let Ok(Some(connection)) =
                        timeout(CONNECT_TIMEOUT, try_connect((ip, *port), &handshake)).await
                    {
                        return connection;
                    }
                }
            }
            // There is no notification when the first task starts listening, so poll.
            sleep(RETRY_DELAY).await;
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
    })
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    match stream.read_line(&mut line).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(line),
    }
}

fn connection_lost() -> Failure {
    Failure::failed("lost the connection to the first task, so the run has stopped")
}

impl FirstTaskConnection {
    /// Waits, without a timeout, until the first task has prepared its job.
    pub(super) async fn receive_message(&mut self) -> Result<SetupMessage, Failure> {
        let line = read_line(&mut self.0)
            .await
            .map_err(|_| connection_lost())?;
        if let Ok(code) = line.trim_end().parse() {
            return Ok(SetupMessage::Exit(code));
        }
        serde_json::from_str(&line)
            .map(SetupMessage::WorkerSettings)
            .map_err(|_| connection_lost())
    }

    /// Waits for the run to finish and returns its exit code.
    pub(super) async fn wait_for_exit_code(&mut self) -> Result<u8, Failure> {
        let line = read_line(&mut self.0).await.ok();
        let code = line.and_then(|line| line.trim_end().parse().ok());
        code.ok_or_else(connection_lost)
    }
}

#[cfg(test)]
mod tests {
    use std::process::ExitCode;

    use super::*;

    fn task(number: u32, ports: &[u16]) -> Task {
        Task {
            number,
            num_tasks: 3,
            local_index: 0,
            step: "7.0".to_owned(),
            hosts: vec!["127.0.0.1".to_owned()],
            ports: ports.to_vec(),
        }
    }

    /// Returns ports that were free a moment ago.
    async fn ports() -> Vec<u16> {
        let listeners = [
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        ];
        listeners
            .map(|listener| listener.local_addr().unwrap().port())
            .to_vec()
    }

    #[tokio::test]
    async fn rendezvous_succeeds_if_the_first_port_is_taken() {
        let ports = ports().await;
        let other_server = TcpListener::bind(("0.0.0.0", ports[0])).await.unwrap();
        let other_task = tokio::spawn(async move {
            // Accept connections and close them immediately.
            while other_server.accept().await.is_ok() {}
        });
        let settings = WorkerSettings {
            join: vec!["10.0.0.1:4600".to_owned()],
            slots: 2,
            threads: 4,
            gpus: "none".to_owned(),
        };
        let others = [1, 2].map(|number| {
            let (task, settings) = (task(number, &ports), settings.clone());
            tokio::spawn(async move {
                let mut connection = connect(&task).await.unwrap();
                let message = connection.receive_message().await.unwrap();
                assert!(
                    matches!(message, SetupMessage::WorkerSettings(message) if message == settings)
                );
                connection.wait_for_exit_code().await.unwrap()
            })
        });
        let rendezvous = Rendezvous::open(&task(0, &ports)).await.unwrap();
        assert!(rendezvous.host().await.unwrap().is_loopback());
        rendezvous.send_worker_settings(settings);
        rendezvous.finish(&Ok(ExitCode::from(130))).await;
        assert!(*rendezvous.all_disconnected.borrow());
        for other in others {
            assert_eq!(other.await.unwrap(), 130);
        }
        other_task.abort();
    }

    #[tokio::test]
    async fn early_failure_stops_all_tasks() {
        let ports = ports().await;
        let rendezvous = Rendezvous::open(&task(0, &ports)).await.unwrap();
        let others = [1, 2].map(|number| {
            let task = task(number, &ports);
            tokio::spawn(async move {
                connect(&task)
                    .await
                    .unwrap()
                    .receive_message()
                    .await
                    .unwrap()
            })
        });
        rendezvous
            .finish(&Err(Failure::bad_input("a misspelt key")))
            .await;
        for other in others {
            assert!(matches!(other.await.unwrap(), SetupMessage::Exit(2)));
        }
    }
}
