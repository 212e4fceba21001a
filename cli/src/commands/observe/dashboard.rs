//! The page of a cluster: each coordinator serves one that shows it, and `muster dashboard` one that may change it.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, Options};
use muster_coordinator::Users;
use muster_dashboard::{Powers, Understood, metrics};
use muster_proto::v1::MachineUse;
use tokio::sync::watch;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare_text};
use crate::local::Signals;
use crate::render::output::print_lines;
use crate::startup::{resolve_listen_address, secret};

/// Where the page is, from the port of its coordinator on.
const ABOVE: u16 = 80;

/// How long the page waits for a leader before it says that there is none.
const PATIENCE: Duration = Duration::from_secs(2);

/// From here on systems give out ports by themselves: one that is near may be another program's tomorrow.
const FIRST_OF_SYSTEM: u16 = 32_768;

/// Open a cluster's page here, with buttons that act on it
#[derive(Debug, Args)]
#[command(after_help = "\
Prints the address of the page, and serves it until Ctrl-C to your own programs on this machine. The address has a key: \
who knows it may cancel and scale jobs, and drain workers, as you may. Coordinators serve the same page without buttons.

Examples: muster dashboard
          muster dashboard --coordinator 10.0.0.1:4600 --port 8080")]
pub(crate) struct Page {
    #[command(flatten)]
    to: ClusterArguments,
    /// The port of 127.0.0.1 where it is; 0 takes a free one
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    port: u16,
}

impl Page {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.to.client()?;
        // Whether there is a cluster is told now, and not in the browser.
        client.nodes().await?;
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await;
        let listener = listener.map_err(|error| {
            let port = self.port;
            Failure::bad_input(format!("--port {port}: cannot listen there: {error}"))
        })?;
        let (address, key) = (listener.local_addr()?, secret()?);
        print_lines([format!("http://{address}/#key={key}")]);
        let powers = Powers {
            key,
            understands: Arc::new(understand),
        };
        let admits = Arc::new(|stream: &_| muster_coordinator::admits(Users::Own, stream));
        let mut signals = Signals::new()?;
        tokio::select! {
            served = muster_dashboard::serve(listener, client, admits, Some(powers)) => served?,
            _ = signals.next() => {}
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Understands a job file that was written in the page. Its paths begin where this command was started.
fn understand(text: &str) -> Result<Understood, String> {
    let arguments = JobArguments {
        file: "job.toml".into(),
        ..JobArguments::default()
    };
    let prepared = prepare_text(text, &arguments, Path::new(""), |_| Ok(None));
    let prepared = prepared.map_err(|failure| failure.text)?;
    let spec = &prepared.job.spec;
    let workers = match (spec.workers.min, spec.workers.max) {
        (1, 1) => "1 rank".to_owned(),
        (min, max) if min == max => format!("{max} ranks"),
        (min, max) => format!("{min} to {max} ranks"),
    };
    let settings = spec.work.table.settings();
    let settings = settings.iter().filter(|(key, _)| *key != "data.digest");
    let settings = settings.map(|(key, entry)| format!("{key} = {}", entry.text));
    Ok(Understood {
        job: spec.name.to_string(),
        facts: [workers]
            .into_iter()
            .chain(prepared.job.remarks.clone())
            .chain(settings)
            .collect(),
        submit: prepared.submit(),
    })
}

/// Where the page of a coordinator is to be served.
#[derive(Debug)]
pub(crate) enum Dashboard {
    Nowhere,
    /// At a loopback address near the coordinator's.
    Nearby,
    At(TcpListener),
}

impl Dashboard {
    /// Listens where `--dashboard` says. A coordinator that is started again goes on without its page, if need be.
    pub(crate) async fn listen(at: Option<&str>, is_supervised: bool) -> Result<Self, Failure> {
        let address = match at {
            None => return Ok(Self::Nearby),
            Some("none") => return Ok(Self::Nowhere),
            Some(address) => resolve_listen_address(address).await,
        };
        let address = address.map_err(Failure::bad_input)?;
        match TcpListener::bind(address) {
            Ok(listener) => Ok(Self::At(listener)),
            Err(_) if is_supervised => Ok(Self::Nearby),
            Err(error) => Err(Failure::bad_input(format!(
                "--dashboard {address}: cannot listen there: {error}"
            ))),
        }
    }

    /// Serves the page from now on, and says where.
    pub(crate) fn serve(self, coordinator: SocketAddr, users: Users) -> Option<SocketAddr> {
        let listener = match self {
            Self::Nowhere => return None,
            Self::At(listener) => Ok(listener),
            Self::Nearby => {
                let near = coordinator.port().saturating_add(ABOVE);
                let near = if near < FIRST_OF_SYSTEM { near } else { 0 };
                let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
                bind(near).or_else(|_| bind(0))
            }
        };
        let served = listener.and_then(|listener| {
            let address = listener.local_addr()?;
            listener.set_nonblocking(true)?;
            Ok((tokio::net::TcpListener::from_std(listener)?, address))
        });
        let (listener, address) = match served {
            Ok(served) => served,
            Err(error) => {
                tracing::warn!("no page of this cluster is served: {error}");
                return None;
            }
        };
        // Who may ask the coordinator may see its page.
        let users = match coordinator.ip().is_loopback() {
            true => users,
            false => Users::All,
        };
        let mut own = coordinator;
        if own.ip().is_unspecified() {
            own.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let options = Options {
            timeout: PATIENCE,
            ..Options::default()
        };
        let client = Client::new(vec![own.to_string()], options).ok()?;
        let admits = Arc::new(move |stream: &_| muster_coordinator::admits(users, stream));
        tokio::spawn(async move {
            if let Err(error) = muster_dashboard::serve(listener, client, admits, None).await {
                tracing::warn!("the page of this cluster is served no more: {error}");
            }
        });
        Some(address)
    }
}

/// Serves what a worker says of its machine from now on.
pub(crate) async fn serve_numbers(
    address: &str,
    worker: &str,
    machine: watch::Receiver<MachineUse>,
) -> Result<(), Failure> {
    let resolved = resolve_listen_address(address)
        .await
        .map_err(Failure::bad_input)?;
    let listener = tokio::net::TcpListener::bind(resolved).await;
    let listener = listener.map_err(|error| {
        Failure::bad_input(format!("--metrics {address}: cannot listen there: {error}"))
    })?;
    let worker = worker.to_owned();
    // The text has names that the library took before.
    let numbers = move || metrics::of_worker(&worker, &machine.borrow()).unwrap_or_default();
    let admits = Arc::new(|stream: &_| muster_coordinator::admits(Users::All, stream));
    tokio::spawn(async move {
        if let Err(error) = muster_dashboard::serve_numbers(listener, admits, numbers).await {
            tracing::warn!("no numbers are served any more: {error}");
        }
    });
    Ok(())
}
