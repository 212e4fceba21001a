//! `muster up`: runs a local development cluster until it is stopped.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use muster_client::local_clusters::announce_for;
use muster_client::{Client, Options};
use muster_local::access::worker_token;
use muster_local::coordinator_group::{
    CoordinatorGroup, Member, addresses, previous_group_size, worker_spec,
};
use muster_local::signals::Signals;
use muster_local::supervisor::Supervisor;
use muster_runs::lock::lock;
use muster_runs::state::state_folder;
use muster_worker::devices::Inventory;

use crate::arguments::{parse_group_size, parse_nonzero};
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};
use crate::startup::raise_open_file_limit;

/// The time limit for the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The polling interval while waiting for the cluster to become ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time that ranks get to write their final checkpoints at shutdown. A second stop request
/// skips this wait.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);

/// Run a local cluster until it is stopped
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster up --workers 2\n          muster up --workers 4 --coordinators 3 \
     --json\n\nSubmit jobs as on any cluster: muster submit JOB.toml. Ctrl-C checkpoints all \
     jobs and stops the cluster. Run the same command to resume them. A second Ctrl-C stops \
     immediately. SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 act like Ctrl-C."
)]
pub(crate) struct Up {
    /// Number of workers, each with one CPU rank slot; GPUs are distributed among them
    #[arg(long, value_name = "N", default_value_t = 1)]
    workers: u32,
    /// Number of coordinators; 3 tolerate one failure [default: as in the last run, or 1]
    #[arg(long, value_name = "N", value_parser = parse_group_size)]
    coordinators: Option<u32>,
    /// Port of the first coordinator; the others use the following ports. 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 4600)]
    port: u16,
    /// Compute threads per rank [default: an equal share of the cores]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    /// Directory for the cluster's state and, by default, job checkpoints [default: muster in the
    /// XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    /// Allow exec, shell and port-forward
    #[arg(long)]
    allow_exec: bool,
    /// Keep each job's events in the plain file events/JOB.jsonl. By default, a file that reaches
    /// 32 MiB is replaced by a compressed form, which `muster logs --events` reads
    #[arg(long)]
    no_compress_events: bool,
    /// The coordinators' heartbeat timeout (for tests on a busy machine)
    #[arg(long, value_name = "MS", hide = true)]
    detect_ms: Option<u64>,
    /// Print one JSON line when the cluster is ready
    #[arg(long)]
    json: bool,
}

/// Returns the `--gpus` value for one worker. GPUs are assigned to workers round-robin.
fn gpus_for_worker(num_gpus: usize, index: u32, workers: u32) -> String {
    let step = workers.max(1) as usize;
    let gpus = (index as usize..num_gpus).step_by(step);
    let gpus: Vec<String> = gpus.map(|gpu| gpu.to_string()).collect();
    if gpus.is_empty() {
        "none".to_owned()
    } else {
        gpus.join(",")
    }
}

impl Up {
    pub(crate) async fn run(self) -> Outcome {
        raise_open_file_limit();
        let folder = state_folder(self.state.as_deref())?.join("up");
        let _lock = lock(&folder, "")?;
        let mut signals = Signals::new()?;
        let mut supervisor = Supervisor::new(CHECKPOINT_TIMEOUT)?;
        let outcome = tokio::select! {
            outcome = self.run_cluster(&folder, &mut supervisor) => outcome,
            _ = signals.next() => {
                eprint_line(
                    "stopping; run the same command to resume the jobs, or press Ctrl-C \
                     again to stop immediately",
                );
                Ok(ExitCode::SUCCESS)
            }
        };
        tokio::select! {
            () = supervisor.shutdown() => {}
            () = signals.wait_for_immediate() => {}
        }
        outcome
    }

    /// Starts the cluster. Returns only if one of the cluster's processes fails.
    async fn run_cluster(&self, folder: &Path, supervisor: &mut Supervisor) -> Outcome {
        let checkpoints = folder.join("checkpoints").display().to_string();
        let mut arguments = vec!["--checkpoints".to_owned(), checkpoints];
        if self.no_compress_events {
            arguments.push("--no-compress-events".to_owned());
        }
        arguments.extend(self.detect_ms.map(|ms| format!("--detect-ms={ms}")));
        let coordinators = CoordinatorGroup {
            folder: folder.to_owned(),
            host: Ipv4Addr::LOCALHOST.into(),
            num_members: self
                .coordinators
                .unwrap_or_else(|| previous_group_size(folder)),
            port: self.port,
            is_secure: false,
            arguments,
        };
        let members = coordinators.start(supervisor).await?;
        let join = addresses(&members);
        let options = Options {
            timeout: READY_TIMEOUT,
            advice: format!("the coordinators' logs are in {}", folder.display()),
            ..Options::default()
        };
        let client = coordinators.connect(&members, options).await?;
        let _announcement = announce_for("up", &join, &client);
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let cores_per_worker = (cores / self.workers.max(1) as usize).max(1);
        let threads = self
            .threads
            .map_or(cores_per_worker, std::num::NonZero::get)
            .to_string();
        let num_gpus = Inventory::of_this_machine().usable().len();
        let mut workers = Vec::new();
        for index in 0..self.workers {
            let gpus = gpus_for_worker(num_gpus, index, self.workers);
            let name = format!("worker-{index}");
            let token = worker_token(&client, &name).await?;
            let mut arguments = vec!["--threads", &threads, "--gpus", &gpus];
            arguments.extend(self.allow_exec.then_some("--allow-exec"));
            let spec = worker_spec(folder, &name, &join, token.as_deref(), &arguments)?;
            workers.push((name, supervisor.start_worker(spec)?));
        }
        let ready = tokio::select! {
            ready = self.wait_until_ready(&client) => ready,
            Some(failure) = supervisor.failure_rx.recv() => Err(failure),
        };
        ready?;
        self.print_ready(&members, &workers);
        match supervisor.failure_rx.recv().await {
            Some(failure) => Err(failure),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// Waits until a leader is elected and all workers are connected.
    async fn wait_until_ready(&self, client: &Client) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            let nodes = client.nodes().await?.nodes;
            let num_connected = nodes.iter().filter(|node| node.connected).count();
            if num_connected >= self.workers as usize {
                return Ok(());
            }
            if start.elapsed() > READY_TIMEOUT {
                return Err(Failure::failed(format!(
                    "only {num_connected} of {} workers connected; see their logs in the \
                     state directory",
                    self.workers
                )));
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    fn print_ready(&self, members: &[Member], workers: &[(String, u32)]) {
        let dashboard_url = members.first().and_then(|member| member.dashboard.clone());
        if self.json {
            let members: Vec<_> = members
                .iter()
                .map(|member| {
                    serde_json::json!({ "id": member.id, "addr": member.address, "pid": member.pid })
                })
                .collect();
            let workers: Vec<_> = workers
                .iter()
                .map(|(name, pid)| serde_json::json!({ "name": name, "pid": pid }))
                .collect();
            let line = serde_json::json!({
                "event": "ready",
                "coordinators": members,
                "workers": workers,
                "dashboard": dashboard_url,
            });
            print_lines([line.to_string()]);
            return;
        }
        let mut lines: Vec<String> = members
            .iter()
            .map(|member| {
                format!(
                    "coordinator {}  {}  pid {}",
                    member.id, member.address, member.pid
                )
            })
            .collect();
        lines.extend(
            workers
                .iter()
                .map(|(name, pid)| format!("{name}  pid {pid}")),
        );
        lines.extend(dashboard_url.map(|dashboard_url| format!("dashboard    {dashboard_url}")));
        let address_list = addresses(members).join(",");
        lines.push(if address_list == "127.0.0.1:4600" {
            "ready: run jobs with `muster submit`; Ctrl-C stops the cluster".to_owned()
        } else {
            format!(
                "ready: export MUSTER_COORDINATOR={address_list}, then use `muster submit`; Ctrl-C \
                 stops the cluster"
            )
        });
        print_lines(lines);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gpu_is_assigned_to_one_worker() {
        let assign = |num_gpus, workers| -> Vec<String> {
            let indices = 0..workers;
            indices
                .map(|index| gpus_for_worker(num_gpus, index, workers))
                .collect()
        };
        assert_eq!(assign(0, 2), ["none", "none"]);
        assert_eq!(assign(1, 2), ["0", "none"]);
        assert_eq!(assign(5, 2), ["0,2,4", "1,3"]);
    }
}
