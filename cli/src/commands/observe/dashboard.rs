//! Starts the web dashboard. Each coordinator serves a read-only dashboard. `muster dashboard`
//! serves a dashboard that can also control the cluster.

mod job_form;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, Connector, Options};
use muster_coordinator::{AllowedUsers, bind_when_free, local_address};
use muster_dashboard::{WriteAccess, metrics};
use muster_local::identity::secret;
use muster_local::signals::Signals;
use muster_security::Keyring;
use rustix::process::{Resource, getrlimit};

use self::job_form::Form;
use crate::commands::access::exposure::{Exposure, resolves_to_loopback};
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::print_lines;
use crate::startup::resolve_listen_address;

/// The offset of the dashboard's default port from its coordinator's port.
const PORT_OFFSET: u16 = 80;

/// The time that the dashboard waits for the coordinators to elect a leader before it reports an
/// error.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The start of the ephemeral port range. A fixed port in this range could collide with another
/// program's.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The reply of a secure run's dashboard to other Unix users. `--open` has no effect on it.
const SECURE_REFUSAL: &str = "this dashboard serves only root and the user who started the run; \
    ask that user for a token, then run `muster login` and `muster dashboard`";

/// Serve the web dashboard locally, with controls for jobs and workers
#[derive(Debug, Args)]
#[command(
    after_help = "Prints the dashboard's URL and serves it until Ctrl-C, only to your own processes on this \
     machine. The URL contains a key that allows cancelling and scaling jobs and draining \
     workers on your behalf, as far as your role allows. Coordinators serve a read-only version of the same \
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
        let warning = Exposure::ask(&client).await?.banner();
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await;
        let listener = listener.map_err(|error| {
            let port = self.port;
            Failure::bad_input(format!(
                "--port {port}: cannot listen on this port: {error}"
            ))
        })?;
        let address = listener.local_addr()?;
        let key = secret()?;
        print_lines([format!("http://{address}/#key={key}")]);
        let write_access = WriteAccess {
            key,
            job_form: Arc::new(Form(self.cluster.clone())),
        };
        let connection_filter = Arc::new(|stream: &_| {
            muster_coordinator::check_user(AllowedUsers::CurrentUser, stream)
        });
        let mut signals = Signals::new()?;
        tokio::select! {
            result = muster_dashboard::serve(listener, client, connection_filter, Some(write_access), warning) => result?,
            _ = signals.next() => {}
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the host of a `--dashboard` address, which the coordinator's certificate must name.
pub(crate) fn host(address: Option<&str>) -> Option<String> {
    let (host, _) = address?.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']).to_owned())
}

/// The coordinator that serves a dashboard.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) address: SocketAddr,
    /// The local users that may connect without TLS.
    pub(crate) users: AllowedUsers,
    /// `None` if the coordinator is open.
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) allows_plaintext: bool,
    /// Whether Muster started the coordinator itself.
    pub(crate) is_supervised: bool,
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
        if is_supervised {
            return Ok(TcpListener::bind(address).map_or(Self::DefaultPort, Self::Bound));
        }
        match bind_when_free(address).await {
            Ok(listener) => Ok(Self::Bound(listener.into_std()?)),
            Err(error) => Err(Failure::bad_input(format!(
                "--dashboard {address}: cannot listen on this address: {error}"
            ))),
        }
    }

    /// Returns the dashboard's address, if other machines can reach it.
    pub(crate) fn network_address(&self) -> Option<SocketAddr> {
        let Self::Bound(listener) = self else {
            return None;
        };
        (listener.local_addr().ok()).filter(|address| !address.ip().is_loopback())
    }

    /// Starts serving the dashboard in the background and returns its URL.
    pub(crate) fn serve(self, owner: Owner) -> Option<String> {
        let listener = match self {
            Self::Disabled => return None,
            Self::Bound(listener) => Ok(listener),
            Self::DefaultPort => {
                let preferred_port = owner.address.port().saturating_add(PORT_OFFSET);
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
        let coordinator = local_address(owner.address).to_string();
        let options = Options {
            timeout: LEADER_TIMEOUT,
            ..Options::default()
        };
        // Without a login, the dashboard admits the same users as the coordinator.
        let (users, open) = if owner.address.ip().is_loopback() {
            (owner.users, Exposure::Loopback)
        } else {
            (AllowedUsers::All, Exposure::Open)
        };
        let (connector, users, exposure) = match owner.keyring {
            None => (Connector::default(), users, open),
            Some(keyring) if owner.allows_plaintext => {
                tracing::warn!(
                    "the dashboard and metrics at http://{address} need no login because of --allow-plaintext; without it, they require HTTPS and a token, also for Prometheus"
                );
                let connector = Connector::with_keyring(keyring).allowing_plaintext(true);
                (connector, users, Exposure::AllowsPlaintext)
            }
            Some(keyring) if owner.is_supervised && address.ip().is_loopback() => {
                let connector = Connector::with_keyring(keyring);
                (connector, AllowedUsers::CurrentUser, Exposure::Secure)
            }
            Some(keyring) => {
                let limit = max_connections();
                spawn(muster_dashboard::serve_https(
                    listener,
                    limit,
                    keyring,
                    coordinator,
                    options,
                ));
                return Some(format!("https://{address}"));
            }
        };
        let client = Client::with_connector(vec![coordinator], options, connector).ok()?;
        let is_secure = matches!(exposure, Exposure::Secure);
        let filter = Arc::new(move |stream: &_| {
            muster_coordinator::check_user(users, stream).map_err(|refusal| {
                if is_secure {
                    SECURE_REFUSAL.to_owned()
                } else {
                    refusal
                }
            })
        });
        spawn(muster_dashboard::serve(
            listener,
            client,
            filter,
            None,
            exposure.banner(),
        ));
        Some(format!("http://{address}"))
    }
}

/// Returns the maximum number of HTTPS connections, which leaves most file descriptors to the
/// coordinator.
fn max_connections() -> usize {
    let max_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (max_files / 8).clamp(8, 512) as usize
}

fn spawn(server: impl Future<Output = std::io::Result<()>> + Send + 'static) {
    tokio::spawn(async move {
        if let Err(error) = server.await {
            tracing::warn!("the HTTP server stopped: {error}");
        }
    });
}

/// Starts serving a worker's machine metrics in the background.
pub(crate) async fn serve_metrics(
    address: &str,
    worker: &muster_worker::Options,
    is_insecure: bool,
) -> Result<(), Failure> {
    let resolved = resolve_listen_address(address)
        .await
        .map_err(Failure::bad_input)?;
    if worker.is_secure() && !resolved.ip().is_loopback() {
        return Err(Failure::bad_input(format!(
            "--metrics {address}: expected a loopback address, because the cluster is secure and \
             these metrics need no login; scrape a coordinator, which serves the metrics of all workers"
        )));
    }
    // An open coordinator on a network address was started with `--insecure` itself.
    if !resolved.ip().is_loopback() && !is_insecure && resolves_to_loopback(&worker.join[0]).await {
        return Err(Failure::bad_input(format!(
            "--metrics {address}: anyone on the network could read these metrics; use a loopback \
             address, or pass --insecure"
        )));
    }
    let listener = bind_when_free(resolved).await;
    let listener = listener.map_err(|error| {
        Failure::bad_input(format!(
            "--metrics {address}: cannot listen on this address: {error}"
        ))
    })?;
    let machine = worker.machine.subscribe();
    let worker = worker.name.clone();
    // The metric names are fixed and valid, so encoding is not expected to fail.
    let encode_metrics =
        move || metrics::render_worker(&worker, &machine.borrow()).unwrap_or_default();
    let connection_filter =
        Arc::new(|stream: &_| muster_coordinator::check_user(AllowedUsers::All, stream));
    spawn(muster_dashboard::serve_metrics(
        listener,
        connection_filter,
        encode_metrics,
    ));
    Ok(())
}
