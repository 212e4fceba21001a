//! The options that say which coordinators a command calls, and the client for them.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use muster_client::local_clusters::{self, Purpose};
use muster_client::{Client, Options};

use crate::arguments::DEFAULT_PORT;
use crate::failure::Failure;
use crate::render::output::eprint_line;

const TIMEOUT_S: u64 = 10;

/// The address of a coordinator that was started without one.
fn default_address() -> String {
    format!("127.0.0.1:{DEFAULT_PORT}")
}

/// The options that say which coordinators a command calls.
#[derive(Clone, Debug, Args)]
pub(crate) struct ClusterArguments {
    /// Where coordinators are; the one that leads is found from any of them [default: those of your
    /// cluster that runs on this machine, or 127.0.0.1:4600]
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        env = "MUSTER_COORDINATOR",
        value_delimiter = ','
    )]
    coordinator: Vec<String>,
    /// How long to try when none answers, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = TIMEOUT_S)]
    timeout: u64,
}

/// The options of a command that only reads.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ReadArguments {
    #[command(flatten)]
    to: ClusterArguments,
    /// Take what the first coordinator that answers has applied, even when it does not lead: it may
    /// be old
    #[arg(long)]
    stale: bool,
}

/// For a command without these options.
impl Default for ClusterArguments {
    fn default() -> Self {
        let named = std::env::var("MUSTER_COORDINATOR").unwrap_or_default();
        Self {
            coordinator: named.split_terminator(',').map(str::to_owned).collect(),
            timeout: TIMEOUT_S,
        }
    }
}

impl From<ClusterArguments> for ReadArguments {
    fn from(to: ClusterArguments) -> Self {
        Self { to, stale: false }
    }
}

impl ClusterArguments {
    /// The client of the coordinators that a command names, or of a cluster of this user on this machine.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.client_for(Purpose::Any, false)
    }

    /// The same, for a command about a job: of several local clusters, the client calls the one
    /// that runs the job.
    pub(crate) fn client_for_job(&self, job: &str) -> Result<Client, Failure> {
        self.client_for(Purpose::Job(job), false)
    }

    /// The same, for a command whose effect is to last: no local cluster is called that ends with
    /// its one job.
    pub(crate) fn client_for_lasting_cluster(&self) -> Result<Client, Failure> {
        self.client_for(Purpose::Lasting, false)
    }

    fn client_for(&self, purpose: Purpose<'_>, allows_stale: bool) -> Result<Client, Failure> {
        let options = Options {
            timeout: Duration::from_secs(self.timeout),
            allows_stale,
            advice: "does one run there? --coordinator names others, --timeout waits longer"
                .to_owned(),
        };
        if !self.coordinator.is_empty() {
            return Ok(Client::new(self.coordinator.clone(), options)?);
        }
        let found = local_clusters::find(purpose);
        let Some((first, others)) = found.split_first() else {
            return Ok(Client::new(vec![default_address()], options)?);
        };
        // Printed to standard error, since scripts read standard output; once, however many jobs a command is about.
        static TOLD: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
        let told = || TOLD.lock().unwrap_or_else(PoisonError::into_inner);
        let others = others.iter();
        let others = others.map(|other| format!("there is also {other}; --coordinator names it"));
        for line in [format!("asks {first}")].into_iter().chain(others) {
            if told().insert(line.clone()) {
                eprint_line(&line);
            }
        }
        Ok(Client::new(first.coordinators.clone(), options)?)
    }
}

impl ReadArguments {
    /// Whether the command line or the environment names coordinators.
    pub(crate) fn is_named(&self) -> bool {
        !self.to.coordinator.is_empty()
    }

    /// Whether no coordinator is named, none of this user's clusters runs on this machine, and
    /// nothing listens at the default address.
    pub(crate) fn finds_no_cluster(&self) -> bool {
        !self.finds(Purpose::Any)
    }

    fn finds(&self, purpose: Purpose<'_>) -> bool {
        self.is_named()
            || !local_clusters::find(purpose).is_empty()
            || std::net::TcpStream::connect(default_address()).is_ok()
    }

    /// The client of a cluster that does not end with its one job, if there is one.
    pub(crate) fn lasting_client(&self) -> Result<Option<Client>, Failure> {
        self.finds(Purpose::Lasting)
            .then(|| self.to.client_for(Purpose::Lasting, self.stale))
            .transpose()
    }

    /// The client of the coordinators that a command names, or of a cluster of this user on this machine.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.to.client_for(Purpose::Any, self.stale)
    }

    /// The same, for a command about a job.
    pub(crate) fn client_for_job(&self, job: &str) -> Result<Client, Failure> {
        self.to.client_for(Purpose::Job(job), self.stale)
    }
}
