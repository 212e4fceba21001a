//! Options that select the coordinators to connect to, and construction of the client.

use std::time::Duration;

use clap::Args;
use muster_client::local_clusters::{self, LocalCluster, Purpose};
use muster_client::{Client, Connector, Options};
use muster_security::logins;

use crate::arguments::DEFAULT_PORT;
use crate::failure::Failure;
use crate::render::output::eprint_once;

pub(crate) const DEFAULT_TIMEOUT_S: u64 = 10;

/// Returns the default address of a coordinator.
fn default_address() -> String {
    format!("127.0.0.1:{DEFAULT_PORT}")
}

/// Returns the job of a local run, or `None` for a long-running cluster.
fn job_of(cluster: &LocalCluster) -> Option<&str> {
    let (_, job) = cluster.what.split_once(' ')?;
    cluster.is_running_job(job).then_some(job)
}

fn describe(cluster: &LocalCluster) -> String {
    match job_of(cluster) {
        Some(job) => format!("the local run {job} at {}", cluster.coordinators.join(",")),
        None => cluster.to_string(),
    }
}

/// The options that select the coordinators to connect to.
#[derive(Clone, Debug, Args)]
pub(crate) struct ClusterArguments {
    /// Coordinator addresses; any of them redirects to the leader [default: your cluster on this
    /// machine, your newest login, or 127.0.0.1:4600]
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "MUSTER_COORDINATOR",
        value_delimiter = ','
    )]
    coordinator: Vec<String>,
    /// Seconds to keep retrying if no coordinator responds
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TIMEOUT_S)]
    timeout: u64,
}

/// The connection options of a read-only command.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ReadArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Read from the first coordinator that responds, even if it is not the leader; the result may
    /// be out of date
    #[arg(long)]
    stale: bool,
}

/// The defaults for a command that does not take these options.
impl Default for ClusterArguments {
    fn default() -> Self {
        let addresses = std::env::var("MUSTER_COORDINATOR").unwrap_or_default();
        Self {
            coordinator: addresses.split_terminator(',').map(str::to_owned).collect(),
            timeout: DEFAULT_TIMEOUT_S,
        }
    }
}

impl From<ClusterArguments> for ReadArguments {
    fn from(cluster: ClusterArguments) -> Self {
        Self {
            cluster,
            stale: false,
        }
    }
}

impl ClusterArguments {
    /// Returns the options with which another command reaches the same cluster.
    pub(crate) fn to_options(&self) -> Vec<String> {
        let addresses = self.coordinator.iter();
        let addresses = addresses.map(|address| format!("--coordinator={address}"));
        (addresses.chain([format!("--timeout={}", self.timeout)])).collect()
    }

    /// Returns a client for the specified coordinators, or else for the user's local cluster.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.client_for(Purpose::Any, false)
    }

    /// Like [`Self::client`], but skips temporary local clusters, which exit when their job
    /// finishes.
    pub(crate) fn client_for_persistent_cluster(&self) -> Result<Client, Failure> {
        self.client_for(Purpose::LongRunning, false)
    }

    /// Returns a client that identifies itself with `connector`. It calls the specified
    /// coordinators, or else `address`.
    pub(crate) fn client_with(
        &self,
        connector: Connector,
        address: Option<String>,
    ) -> Result<Client, Failure> {
        let addresses = if self.coordinator.is_empty() {
            vec![address.unwrap_or_else(default_address)]
        } else {
            self.coordinator.clone()
        };
        Ok(Client::with_connector(
            addresses,
            self.options(false),
            connector,
        )?)
    }

    fn options(&self, allows_stale: bool) -> Options {
        Options {
            timeout: Duration::from_secs(self.timeout),
            allows_stale,
            advice: "check that a coordinator is running there; use --coordinator for another \
                 address, or --timeout to wait longer"
                .to_owned(),
        }
    }

    fn client_for(&self, purpose: Purpose<'_>, allows_stale: bool) -> Result<Client, Failure> {
        let options = self.options(allows_stale);
        if !self.coordinator.is_empty() {
            let addresses = self.coordinator.clone();
            let mut clusters = local_clusters::find(Purpose::Any).into_iter();
            let local = clusters.find(|local| {
                addresses
                    .iter()
                    .all(|address| local.coordinators.contains(address))
            });
            return Ok(match local {
                Some(local) => local.client(addresses, options),
                None => Client::new(addresses, options),
            }?);
        }
        let clusters = local_clusters::find(purpose);
        let Some((first, others)) = clusters.split_first() else {
            let login = logins::all()?.into_iter().next();
            let addresses =
                login.map_or_else(|| vec![default_address()], |login| login.coordinators());
            return Ok(Client::new(addresses, options)?);
        };
        // A command that names a local run leaves no doubt about its cluster.
        if !matches!(purpose, Purpose::Job(job) if first.is_running_job(job)) {
            // Print to stderr, because scripts read stdout.
            eprint_once(&format!("using {}", describe(first)));
            for other in others {
                let other = describe(other);
                eprint_once(&format!("also found {other}; select it with --coordinator"));
            }
        }
        Ok(first.client(first.coordinators.clone(), options)?)
    }
}

impl ReadArguments {
    /// Whether coordinators are specified on the command line or in the environment.
    pub(crate) fn has_explicit_coordinator(&self) -> bool {
        !self.cluster.coordinator.is_empty()
    }

    /// Whether no cluster can be found: no coordinator is specified, the user has no local cluster
    /// or login, and nothing listens on the default address.
    pub(crate) fn has_no_cluster(&self) -> bool {
        !self.has_cluster(Purpose::Any)
    }

    /// Returns true if a coordinator was specified, a matching local cluster is running, the user
    /// has a login, or something listens on the default address.
    fn has_cluster(&self, purpose: Purpose<'_>) -> bool {
        self.has_explicit_coordinator()
            || !local_clusters::find(purpose).is_empty()
            || logins::all().is_ok_and(|logins| !logins.is_empty())
            || std::net::TcpStream::connect(default_address()).is_ok()
    }

    /// Returns a client for a long-running cluster, if there is one. Temporary single-job clusters
    /// are ignored.
    pub(crate) fn persistent_client(&self) -> Result<Option<Client>, Failure> {
        self.has_cluster(Purpose::LongRunning)
            .then(|| self.cluster.client_for(Purpose::LongRunning, self.stale))
            .transpose()
    }

    /// Returns a client for the specified coordinators, or else for the user's local cluster.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.cluster.client_for(Purpose::Any, self.stale)
    }

    /// Returns the local run whose temporary cluster [`Self::client`] would choose.
    pub(crate) fn default_local_run(&self) -> Option<String> {
        if self.has_explicit_coordinator() {
            return None;
        }
        job_of(local_clusters::find(Purpose::Any).first()?).map(str::to_owned)
    }

    /// Like [`Self::client`], but prefers a long-running cluster to that of a local run.
    pub(crate) fn client_for_cluster_job(&self, job: &str) -> Result<Client, Failure> {
        match self.persistent_client()? {
            Some(client) => Ok(client),
            None => self.cluster.client_for(Purpose::Job(job), self.stale),
        }
    }

    /// Returns a client for the temporary cluster of a local run, whichever cluster is specified.
    pub(crate) fn client_for_local_run(&self, job: &str) -> Result<Client, Failure> {
        let mut cluster = self.cluster.clone();
        if !self.is_local_run(job) {
            cluster.coordinator.clear();
        }
        cluster.client_for(Purpose::Job(job), self.stale)
    }

    /// Whether the specified coordinators are those of a local run of `job`.
    pub(crate) fn is_local_run(&self, job: &str) -> bool {
        let specified = &self.cluster.coordinator;
        let clusters = local_clusters::find(Purpose::Job(job));
        let mut runs = clusters.iter().filter(|it| it.is_running_job(job));
        runs.any(|run| specified.iter().any(|it| run.coordinators.contains(it)))
    }
}
