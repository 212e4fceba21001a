//! `muster port-forward`: relays connections from local ports to the ports of a running job.

use std::future::pending;
use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, Code, Error, ExecCall};
use muster_coordinator::{AllowedUsers, check_user};
use muster_proto::v1::exec_input::Input;
use muster_proto::v1::exec_output::Output;
use muster_proto::{JobState, v1};
use muster_runs::notice::warning;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

use super::attach::{describe_state, send_data};
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::JobLookup;
use crate::render::output::{eprint_line, print_lines};
use crate::startup::raise_open_file_limit;

/// The interval for checking whether the job has ended, and for retrying a failed `accept`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Forward local ports to a running job, for Jupyter or TensorBoard
#[derive(Debug, Args)]
#[command(
    after_help = "The command listens on 127.0.0.1 until Ctrl-C or the end of the job. It refuses \
         other users of this machine, but those of the worker can reach the server directly, so \
         keep the server's own authentication on.\n\n\
         Examples: muster port-forward notebook 8888\n          \
         muster port-forward train 16006:6006 --rank 1"
)]
pub(crate) struct PortForward {
    /// The name of the job
    job: String,
    /// The job's port, after the local port if that differs. A local port of 0 selects a free one
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = Ports::parse)]
    ports: Vec<Ports>,
    /// The rank that listens on the ports
    #[arg(long, value_name = "N", default_value_t = 0)]
    rank: u32,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ports {
    local: u16,
    remote: u16,
}

impl Ports {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (local, remote) = match text.split_once(':') {
            Some(("", remote)) => ("0", remote),
            parts => parts.unwrap_or((text, text)),
        };
        match (local.parse::<u16>(), remote.parse::<u16>()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(Self { local, remote }),
            _ => Err("expected a port from 1 to 65535, or LOCAL:PORT, such as 8888 or 9000:8888"),
        }
    }
}

impl PortForward {
    pub(crate) async fn run(self) -> Outcome {
        raise_open_file_limit();
        let (job, client) = self.lookup.connect_quietly(&self.job).await?;
        let job = &job;
        let has_rank =
            |view: v1::JobView| view.state == JobState::Running && self.rank < view.world_size;
        for &Ports { local, remote } in &self.ports {
            let request = v1::ExecRequest {
                job: job.clone(),
                rank: self.rank,
                port: remote.into(),
                ..v1::ExecRequest::default()
            };
            // A test connection reports a refusal now. The server itself may start later.
            match client.forward(request.clone()).await {
                Ok(_) => {}
                Err(Error::Refused {
                    code: Code::FailedPrecondition,
                    reason,
                }) if client.job(job).await.is_ok_and(has_rank) => {
                    eprint_line(&warning!(Service, "{reason}"));
                }
                Err(error) => return Err(error.into()),
            }
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await;
            let listener = listener.map_err(|error| {
                Failure::bad_input(format!(
                    "cannot listen on 127.0.0.1:{local}: {error}; choose another local port with \
                     LOCAL:{remote}, or a free one with 0:{remote}"
                ))
            })?;
            let address = listener.local_addr()?;
            print_lines([format!(
                "forwarding {address} to port {remote} of job {job}"
            )]);
            tokio::spawn(accept(listener, client.clone(), request));
        }
        wait_for_end(&client, job).await
    }
}

/// Waits until the job ends or access to it is lost. New connections work again after a failover or
/// a restart of the job, so neither ends the wait.
async fn wait_for_end(client: &Client, job: &str) -> Outcome {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match client.job(job).await {
            Ok(view) if JobState::parse(&view.state).is_some_and(JobState::has_ended) => {
                eprint_line(&format!("stopped forwarding: {}", describe_state(&view)));
                return Ok(ExitCode::SUCCESS);
            }
            Ok(_) | Err(Error::NoAnswer { .. }) => {}
            Err(error) => return Err(Failure::failed(format!("stopped forwarding: {error}"))),
        }
    }
}

async fn accept(listener: TcpListener, client: Client, request: v1::ExecRequest) {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                tokio::spawn(serve(socket, client.clone(), request.clone()));
            }
            Err(error) => {
                eprint_line(&warning!(Service, "cannot accept a connection: {error}"));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

async fn serve(mut socket: TcpStream, client: Client, request: v1::ExecRequest) {
    let port = request.port;
    if check_user(AllowedUsers::CurrentUser, &socket).is_err() {
        return eprint_line(&warning!(
            Service,
            "refused a connection to port {port}: only you and root may connect"
        ));
    }
    let _ = socket.set_nodelay(true);
    let result = match client.forward(request).await {
        Ok(call) => relay(&mut socket, call).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        eprint_line(&warning!(
            Service,
            "a connection to port {port} failed: {error}"
        ));
        // A reset keeps the local program from mistaking a truncated response for a complete one.
        let _ = socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO));
    }
}

/// Copies in both directions until the call ends. Errors of the local socket are not reported,
/// because browsers routinely abandon connections.
async fn relay(socket: &mut TcpStream, mut call: ExecCall) -> Result<(), Error> {
    let (reader, mut writer) = socket.split();
    let upload = async {
        if send_data(reader, &call.input).await.is_ok() {
            let _ = call.input.send(Input::EndOfData(v1::EndOfData {})).await;
            pending::<()>().await;
        }
    };
    let download = async {
        while let Some(output) = call.output.next().await? {
            let written: io::Result<()> = match output {
                Output::Data(bytes) => writer.write_all(&bytes).await,
                Output::EndOfData(_) => writer.shutdown().await,
                _ => Ok(()),
            };
            if written.is_err() {
                break;
            }
        }
        Ok::<(), Error>(())
    };
    tokio::select! {
        () = upload => Ok(()),
        result = download => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_port_is_optional() {
        for (text, local) in [("80", 80), ("9000:80", 9000), ("0:80", 0), (":80", 0)] {
            assert_eq!(Ports::parse(text), Ok(Ports { local, remote: 80 }));
        }
        for text in ["", "0", "80:", "80:0", "65536", "http", "1:2:3", "host:80"] {
            assert!(Ports::parse(text).is_err(), "{text}");
        }
    }
}
