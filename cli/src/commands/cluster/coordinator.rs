//! `muster coordinator`: runs a coordinator, or manages a group of them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use muster_client::local_clusters::announce;
use muster_cluster::Timeouts;
use muster_cluster::error_chain;
use muster_cluster::job::draft::{is_url, resolve_path};
use muster_coordinator::{
    AllowedUsers, DiskOptions, Hook, PresharedTokens, Security, local_address,
};
use muster_local::identity::machine_name;
use muster_local::signals;
use muster_security::Keyring;

use super::{open_ports, shared_checkpoints};
use crate::arguments::{
    DEFAULT_PORT, INSECURE_ENV_VAR, parse_address, parse_duration, parse_member, parse_switch,
    peer_map,
};
use crate::commands::access::TokenArguments;
use crate::commands::access::login::log_in_first_admin;
use crate::commands::cluster::group::GroupCommand;
use crate::commands::observe::dashboard::{self, Dashboard};
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};
use crate::startup::{self, prepare_process};

/// The time for which a single coordinator delays its ready line until the admin's login exists.
const ADMIN_LOGIN_WAIT: Duration = Duration::from_secs(10);

/// Run a coordinator (the replicated control plane), or manage a group of them
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Examples: muster coordinator --data /var/lib/muster --listen 10.0.0.1:4600\n          \
         muster coordinator --data /var/lib/muster --id 1 \\\n              --peers \
         1=10.0.0.1:4600,2=10.0.0.2:4600,3=10.0.0.3:4600\n          muster coordinator status \
         --coordinator 10.0.0.1:4600,10.0.0.2:4600\n\nA group of 3 tolerates the failure of one \
         member, and a group of 5 tolerates two. Pass the same --peers to every member on its \
         first start. The list is then stored in its data directory. If the group is secure, the first \
         member creates the CA, and the others need a copy of its security/founding-token for \
         --token-file."
)]
pub(crate) struct CoordinatorCommand {
    #[command(subcommand)]
    group: Option<GroupCommand>,
    #[command(flatten)]
    coordinator: Option<Coordinator>,
    // Not part of `Coordinator`, because clap cannot flatten into an optional group.
    #[command(flatten)]
    token: TokenArguments,
}

impl CoordinatorCommand {
    pub(crate) async fn run(self) -> Outcome {
        match (self.group, self.coordinator) {
            (Some(group), _) => group.run().await,
            (None, Some(coordinator)) => coordinator.run(&self.token).await,
            (None, None) => Err(Failure::bad_input(
                "--data is required: specify the directory for the coordinator's log",
            )),
        }
    }
}

#[derive(Debug, Args)]
struct Coordinator {
    /// Directory for the replicated log, snapshots and job events
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
    /// Require mutual TLS and roles. The first start creates the cluster's CA and logs you in as
    /// its admin. A secure data directory stays secure without this flag [default: on for a new
    /// coordinator on a network address]
    #[arg(long)]
    secure: bool,
    /// Serve the network without logins: anyone who can reach the port can then run commands on
    /// the workers. Has no effect on a secure coordinator
    #[arg(long, env = INSECURE_ENV_VAR, value_parser = parse_switch)]
    insecure: bool,
    /// Accept the tokens in the files admin, coordinator, worker and viewer of this directory. A
    /// group then forms by itself, and replaces a member that has lost its data. Implies --secure
    #[arg(long, value_name = "FOLDER")]
    preshared_tokens: Option<PathBuf>,
    /// Also serve workers, clients and members that have no token yet, while you secure a running
    /// cluster. Anyone who can reach the port still controls the cluster
    #[arg(long, requires = "secure")]
    allow_plaintext: bool,
    /// Lifetime of certificates, which renew themselves
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_lifetime)]
    certificate_lifetime: Duration,
    /// Address to listen on; port 0 picks a free port [default: this member's address in the group,
    /// or 127.0.0.1:4600]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    listen: Option<String>,
    /// Member number in the group [default: the number stored in --data, or 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// All initial members of the group, including this one
    #[arg(long, value_name = "N=HOST:PORT", value_delimiter = ',', value_parser = parse_member)]
    peers: Vec<(u64, String)>,
    /// Join an existing group through these members, after `muster coordinator add`
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        conflicts_with = "peers"
    )]
    join: Vec<String>,
    /// Replace the stored member addresses with those in --peers
    #[arg(long, requires = "peers")]
    moved: bool,
    /// Checkpoint directory or URL, such as s3://bucket/runs, for jobs that specify none; must be
    /// the same for all members [default: checkpoints in --data]
    #[arg(long, value_name = "FOLDER")]
    checkpoints: Option<PathBuf>,
    /// Keep each job's events in the plain file events/JOB.jsonl. By default, a file that reaches
    /// 32 MiB is replaced by a compressed form, which `muster logs --events` reads
    #[arg(long)]
    no_compress_events: bool,
    /// Size from which a job's events are compressed, for tests
    #[arg(long, hide = true, default_value_t = 32)]
    compress_from_mib: u32,
    /// Disk space to set aside in order to keep running on a full disk. New jobs are refused unless
    /// as much again is free; 0 turns both off
    #[arg(long, value_name = "MIB", default_value_t = 64)]
    disk_reserve_mib: u32,
    /// Heartbeat timeout for failure detection; all other timeouts are derived from it
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().detect_ms, value_parser = clap::value_parser!(u64).range(200..=60_000))]
    detect_ms: u64,
    /// Time that a job with its minimum number of ranks waits for more before it starts
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().gather_ms, value_parser = clap::value_parser!(u64).range(..=600_000))]
    gather_ms: u64,
    /// Time after which an unresponsive machine is considered dead. If that machine held the only
    /// copy of a job's state, the job falls back to its last checkpoint
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().fallback_after_ms, value_parser = clap::value_parser!(u64).range(1_000..=86_400_000))]
    fallback_after_ms: u64,
    /// Accept requests from all users of this machine, not only the one who started the coordinator
    #[arg(long)]
    open: bool,
    /// Address of the dashboard and of Prometheus metrics (/metrics); `none` disables both. With
    /// --secure, they require HTTPS and a user's token [default: 127.0.0.1, at the coordinator's
    /// port plus 80 if that is free and below 32768, or else at any free port]
    #[arg(long, value_name = "HOST:PORT")]
    dashboard: Option<String>,
    /// Run a command or call a webhook on job-ended, job-failed, checkpoint-failed, worker-gone,
    /// no-spare, disk, spike, file-lost, machine-kept or all; may be repeated. Test with `muster
    /// coordinator test-hooks`
    #[arg(long, value_name = "WHEN,...=COMMAND")]
    hook: Vec<Hook>,
    /// Print one JSON line with the address and process id when ready
    #[arg(long)]
    ready_json: bool,
    /// Run as a child of `muster train` or `muster up`, and exit when standard input is closed
    #[arg(long, hide = true)]
    tree: bool,
}

impl Coordinator {
    pub(crate) async fn run(self, token: &TokenArguments) -> Outcome {
        prepare_process();
        if self.tree {
            muster_rank::exit_with_tree_root()?;
            if self.insecure {
                muster_security::files::accept_exposed_keys();
            }
        }
        let options = self.options().await?;
        let checkpoints = options.checkpoints.clone();
        let is_single = options.group.peers.len() <= 1 && options.group.join.is_empty();
        let users = if self.open {
            AllowedUsers::All
        } else {
            AllowedUsers::CurrentUser
        };
        let dashboard = Dashboard::listen(self.dashboard.as_deref(), self.tree).await?;
        let security = self.security(token, options.listen, dashboard.network_address())?;
        let has_preshared_tokens = self.preshared_tokens.is_some();
        // The announcement lets local commands discover this coordinator without `--coordinator`.
        let mut announcement = None;
        let on_ready = |address: SocketAddr, keyring: Option<Arc<Keyring>>| {
            if keyring.is_some() && self.allow_plaintext {
                tracing::warn!(
                    "--allow-plaintext lets anyone who can reach {address} control this cluster; restart without it once every worker has a token"
                );
            } else if keyring.is_none() && !address.ip().is_loopback() {
                tracing::warn!(
                    "this cluster is open: anyone who can reach {address} can run commands on its workers (--insecure)"
                );
            }
            if keyring.is_some() && !self.tree {
                shared_checkpoints::prepare(&self.data, checkpoints.as_deref());
            }
            if !self.tree {
                announcement = announce("coordinator", &[address.to_string()]);
            }
            let url = dashboard.serve(dashboard::Owner {
                address,
                users,
                keyring: keyring.clone(),
                allows_plaintext: self.allow_plaintext,
                is_supervised: self.tree,
            });
            let line = match (self.ready_json, url) {
                (true, url) => {
                    let address = address.to_string();
                    let pid = std::process::id();
                    serde_json::json!({ "event": "ready", "addr": address, "pid": pid, "dashboard": url }).to_string()
                }
                (false, Some(url)) => {
                    format!("coordinator listening on {address}, dashboard at {url}")
                }
                (false, None) => format!("coordinator listening on {address}"),
            };
            // The parent of a `--tree` coordinator logs in by itself, and keeps the login with the
            // run.
            let Some(keyring) = keyring.filter(|_| !self.tree) else {
                print_lines([line]);
                return;
            };
            let data = self.data.clone();
            let is_new = muster_coordinator::admin_marker(&data).exists();
            let first_steps = (is_new && !address.ip().is_loopback() && !has_preshared_tokens)
                .then(|| open_ports::first_steps(address));
            let address = local_address(address).to_string();
            let login =
                tokio::spawn(async move { log_in_first_admin(&data, address, keyring).await });
            tokio::spawn(async move {
                // A script may use the login as soon as it has read the line. A group has no leader
                // until its other members start.
                if is_single {
                    let _ = tokio::time::timeout(ADMIN_LOGIN_WAIT, login).await;
                }
                for line in first_steps.iter().flat_map(|text| text.lines()) {
                    eprint_line(line);
                }
                print_lines([line]);
            });
        };
        let shutdown = signals::shutdown(self.tree)?;
        let result = tokio::select! {
            result = muster_coordinator::serve_with_disk(users, security, self.disk(), options, shutdown.graceful, on_ready) => result,
            // No data is lost: every acknowledged write is already on disk.
            () = shutdown.immediate.cancelled() => Ok(()),
        };
        drop(announcement);
        result
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| match error {
                muster_coordinator::Error::Server(_) | muster_coordinator::Error::Driver(_) => {
                    Failure::failed(error_chain(&error))
                }
                _ => Failure::bad_input(error_chain(&error)),
            })
    }

    /// Checks the flags and converts them to the coordinator's options.
    async fn options(&self) -> Result<muster_coordinator::Options, Failure> {
        if self.fallback_after_ms < 2 * self.detect_ms {
            let fallback_ms = self.fallback_after_ms;
            let detect_ms = self.detect_ms;
            return Err(Failure::bad_input(format!(
                "--fallback-after-ms {fallback_ms}: expected at least twice --detect-ms {detect_ms}, \
                 because a machine must miss its heartbeats before it is considered dead"
            )));
        }
        let mut checkpoints = self.checkpoints.clone();
        if let Some(url) = checkpoints
            .as_deref()
            .and_then(Path::to_str)
            .filter(|text| is_url(text))
        {
            let checked = muster_storage::check_location(url);
            checked.map_err(|error| Failure::bad_input(format!("--checkpoints: {error}")))?;
            checkpoints = Some(resolve_path(Path::new(""), url));
        }
        let peers = peer_map(self.peers.clone())?;
        let peer_address = self.id.and_then(|id| peers.get(&id).cloned());
        let stored_address = || muster_coordinator::stored_listen_address(&self.data);
        let listen = match self.listen.clone().or(peer_address).or_else(stored_address) {
            Some(address) => startup::resolve_listen_address(&address)
                .await
                .map_err(Failure::bad_input)?,
            None => SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT)),
        };
        Ok(muster_coordinator::Options {
            data: self.data.clone(),
            listen,
            group: muster_coordinator::Group {
                id: self.id,
                peers,
                join: self.join.clone(),
                replaces_addresses: self.moved,
            },
            checkpoints,
            timeouts: Timeouts {
                detect_ms: self.detect_ms,
                gather_ms: self.gather_ms,
                fallback_after_ms: self.fallback_after_ms,
            },
            hooks: self.hook.clone(),
            resolve_job: muster_job::resolver(),
        })
    }

    fn disk(&self) -> DiskOptions {
        DiskOptions {
            reserve_bytes: u64::from(self.disk_reserve_mib) << 20,
            compress_from_bytes: (!self.no_compress_events)
                .then_some(u64::from(self.compress_from_mib) << 20),
        }
    }

    fn security(
        &self,
        token: &TokenArguments,
        listen: SocketAddr,
        dashboard: Option<SocketAddr>,
    ) -> Result<Security, Failure> {
        let preshared = self.preshared_tokens.as_deref().map(PresharedTokens::read);
        let preshared = preshared.transpose()?;
        let is_explicit = self.secure || token.is_given() || preshared.is_some();
        let is_default = !is_explicit
            && !self.insecure
            && open_ports::needs_securing(&self.data, listen, dashboard)?;
        let is_requested = is_explicit || is_default;
        Ok(Security {
            is_requested,
            is_default,
            token: token.read(is_requested && !self.tree)?,
            preshared: preshared.unwrap_or_default(),
            allows_plaintext: self.allow_plaintext,
            certificate_lifetime: self.certificate_lifetime,
            hosts: std::iter::once(machine_name())
                .chain(dashboard::host(self.dashboard.as_deref()))
                .collect(),
        })
    }
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let limits = Duration::from_secs(1)..=Duration::from_secs(365 * 24 * 60 * 60);
    let lifetime = Some(parse_duration(text)?).filter(|lifetime| limits.contains(lifetime));
    lifetime.ok_or_else(|| "expected 1s to 365d".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::commands::{Arguments, Command};

    fn parse(flags: &[&str]) -> Result<Arguments, clap::Error> {
        let command = ["muster", "coordinator", "--data", "data"];
        Arguments::try_parse_from(command.iter().chain(flags).copied())
    }

    #[track_caller]
    fn assert_one_message(message: &str, fragments: &[&str]) {
        for fragment in fragments {
            assert!(message.contains(fragment), "{fragment:?}: {message}");
        }
        let lines = message.lines().filter(|line| !line.is_empty());
        assert!(lines.count() <= 2, "{message}");
    }

    #[test]
    fn out_of_range_timeouts_are_rejected() {
        for (setting, value, range) in [
            ("--detect-ms", "0", "200..=60000"),
            ("--detect-ms", "199", "200..=60000"),
            ("--detect-ms", "60001", "200..=60000"),
            ("--fallback-after-ms", "0", "1000..=86400000"),
            ("--fallback-after-ms", "999", "1000..=86400000"),
            ("--gather-ms", "600001", "0..=600000"),
        ] {
            let error = parse(&[setting, value]).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{error}");
            let quoted = format!("'{value}'");
            assert_one_message(&error.to_string(), &[setting, quoted.as_str(), range]);
        }
    }

    #[tokio::test]
    async fn fallback_must_be_at_least_twice_the_detection_timeout() {
        for (detect, fallback) in [
            ("2000", "1999"),
            ("2000", "2000"),
            ("3000", "5999"),
            ("60000", "1000"),
        ] {
            let flags = ["--detect-ms", detect, "--fallback-after-ms", fallback];
            let Command::Coordinator(command) = parse(&flags).unwrap().command else {
                panic!("expected the coordinator command");
            };
            let coordinator = command.coordinator.unwrap();
            let Err(failure) = coordinator.options().await else {
                panic!("{flags:?} were accepted");
            };
            let flag = format!("--fallback-after-ms {fallback}");
            let limit = format!("at least twice --detect-ms {detect}");
            assert_one_message(&failure.text, &[flag.as_str(), limit.as_str()]);
            assert_eq!(muster_runs::failure::numeric_exit_code(&Err(failure)), 2);
        }
    }
}
