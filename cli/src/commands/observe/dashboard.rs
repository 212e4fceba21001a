//! Starts the web dashboard. Each coordinator serves a read-only dashboard. `muster dashboard`
//! serves a dashboard that can also control the cluster.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, Options};
use muster_coordinator::AllowedUsers;
use muster_dashboard::{ParsedJob, WriteAccess, metrics};
use muster_proto::v1::MachineUse;
use tokio::sync::watch;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare_text};
use crate::local::Signals;
use crate::render::output::print_lines;
use crate::startup::{resolve_listen_address, secret};

/// The offset of the dashboard's default port from its coordinator's port.
const PORT_OFFSET: u16 = 80;

/// The time that the dashboard waits for the coordinators to elect a leader before it reports an
/// error.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The start of the ephemeral port range. A fixed port in this range could collide with another
/// program's.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// Serve the web dashboard locally, with controls for jobs and workers
#[derive(Debug, Args)]
#[command(
    after_help = "Prints the dashboard's URL and serves it until Ctrl-C, only to your own processes on this \
     machine. The URL contains a key that allows cancelling and scaling jobs and draining \
     workers on your behalf. Coordinators serve a read-only version of the same \
     dashboard.\n\nExamples: muster dashboard\n          muster dashboard --coordinator \
     10.0.0.1:4600 --port 8080"
)]
pub(crate) struct DashboardCommand {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Port to listen on at 127.0.0.1; 0 picks a free port
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    port: u16,
}

impl DashboardCommand {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client()?;
        // Report an unreachable cluster here rather than in the browser.
        client.nodes().await?;
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await;
        let listener = listener.map_err(|error| {
            let port = self.port;
            Failure::bad_input(format!(
                "--port {port}: cannot listen on this port: {error}"
            ))
        })?;
        let (address, key) = (listener.local_addr()?, secret()?);
        print_lines([format!("http://{address}/#key={key}")]);
        let write_access = WriteAccess {
            key,
            parse_job: Arc::new(resolve_job),
        };
        let connection_filter = Arc::new(|stream: &_| {
            muster_coordinator::check_user(AllowedUsers::CurrentUser, stream)
        });
        let mut signals = Signals::new()?;
        tokio::select! {
            result = muster_dashboard::serve(listener, client, connection_filter, Some(write_access)) => result?,
            _ = signals.next() => {}
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Resolves a job file entered in the dashboard. Paths in the file are relative to this command's
/// working directory.
fn resolve_job(text: &str) -> Result<ParsedJob, String> {
    let arguments = JobArguments {
        file: "job.toml".into(),
        ..JobArguments::default()
    };
    let request = prepare_text(text, &arguments, Path::new(""), |_| Ok(None));
    let request = request.map_err(|failure| failure.text)?;
    let spec = &request.job.spec;
    let workers = match (spec.workers.min, spec.workers.max) {
        (1, 1) => "1 rank".to_owned(),
        (min, max) if min == max => format!("{max} ranks"),
        (min, max) => format!("{min} to {max} ranks"),
    };
    let settings = spec.table().settings().with_masked_variables();
    let settings = settings.iter().filter(|(key, _)| *key != "data.digest");
    let settings = settings.map(|(key, entry)| format!("{key} = {}", entry.text));
    Ok(ParsedJob {
        job: spec.name.to_string(),
        summary_lines: [workers]
            .into_iter()
            .chain(request.job.notices.clone())
            .chain(settings)
            .collect(),
        submit: request.to_proto(),
    })
}

/// The location at which a coordinator serves its dashboard.
#[derive(Debug)]
pub(crate) enum Dashboard {
    Disabled,
    /// A loopback address with a port derived from the coordinator's.
    DefaultPort,
    Bound(TcpListener),
}

impl Dashboard {
    /// Binds the `--dashboard` address. If the address is in use, a supervised coordinator falls
    /// back to [`Self::DefaultPort`], so that its restart does not fail.
    pub(crate) async fn listen(
        address: Option<&str>,
        is_supervised: bool,
    ) -> Result<Self, Failure> {
        let address = match address {
            None => return Ok(Self::DefaultPort),
            Some("none") => return Ok(Self::Disabled),
            Some(address) => resolve_listen_address(address).await,
        };
        let address = address.map_err(Failure::bad_input)?;
        match TcpListener::bind(address) {
            Ok(listener) => Ok(Self::Bound(listener)),
            Err(_) if is_supervised => Ok(Self::DefaultPort),
            Err(error) => Err(Failure::bad_input(format!(
                "--dashboard {address}: cannot listen on this address: {error}"
            ))),
        }
    }

    /// Starts serving the dashboard in the background and returns its address.
    pub(crate) fn serve(self, coordinator: SocketAddr, users: AllowedUsers) -> Option<SocketAddr> {
        let listener = match self {
            Self::Disabled => return None,
            Self::Bound(listener) => Ok(listener),
            Self::DefaultPort => {
                let preferred_port = coordinator.port().saturating_add(PORT_OFFSET);
                let preferred_port = if preferred_port < FIRST_EPHEMERAL_PORT {
                    preferred_port
                } else {
                    0
                };
                let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
                bind(preferred_port).or_else(|_| bind(0))
            }
        };
        let result = listener.and_then(|listener| {
            let address = listener.local_addr()?;
            listener.set_nonblocking(true)?;
            Ok((tokio::net::TcpListener::from_std(listener)?, address))
        });
        let (listener, address) = match result {
            Ok(bound) => bound,
            Err(error) => {
                tracing::warn!("cannot serve the dashboard: {error}");
                return None;
            }
        };
        // The dashboard admits the same users as the coordinator.
        let users = match coordinator.ip().is_loopback() {
            true => users,
            false => AllowedUsers::All,
        };
        let mut connect_address = coordinator;
        if connect_address.ip().is_unspecified() {
            connect_address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let options = Options {
            timeout: LEADER_TIMEOUT,
            ..Options::default()
        };
        let client = Client::new(vec![connect_address.to_string()], options).ok()?;
        let connection_filter =
            Arc::new(move |stream: &_| muster_coordinator::check_user(users, stream));
        tokio::spawn(async move {
            if let Err(error) =
                muster_dashboard::serve(listener, client, connection_filter, None).await
            {
                tracing::warn!("the dashboard server stopped: {error}");
            }
        });
        Some(address)
    }
}

/// Starts serving a worker's machine metrics in the background.
pub(crate) async fn serve_metrics(
    address: &str,
    worker: &str,
    machine: watch::Receiver<MachineUse>,
) -> Result<(), Failure> {
    let resolved = resolve_listen_address(address)
        .await
        .map_err(Failure::bad_input)?;
    let listener = tokio::net::TcpListener::bind(resolved).await;
    let listener = listener.map_err(|error| {
        Failure::bad_input(format!(
            "--metrics {address}: cannot listen on this address: {error}"
        ))
    })?;
    let worker = worker.to_owned();
    // The metric names are fixed and valid, so encoding is not expected to fail.
    let encode_metrics =
        move || metrics::render_worker(&worker, &machine.borrow()).unwrap_or_default();
    let connection_filter =
        Arc::new(|stream: &_| muster_coordinator::check_user(AllowedUsers::All, stream));
    tokio::spawn(async move {
        if let Err(error) =
            muster_dashboard::serve_metrics(listener, connection_filter, encode_metrics).await
        {
            tracing::warn!("the metrics server stopped: {error}");
        }
    });
    Ok(())
}
