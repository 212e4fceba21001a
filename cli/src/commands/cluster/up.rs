//! `muster up`: a cluster on this machine that stays until it is stopped, for development.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use muster_client::local_clusters::announce;
use muster_client::{Client, Options};
use muster_worker::devices::Inventory;

use crate::arguments::{at_least_one, one_three_or_five, state_folder};
use crate::failure::{Failure, Outcome};
use crate::local::{
    CoordinatorGroup, Member, Signals, Supervisor, addresses, lock, num_before, worker_spec,
};
use crate::render::output::{eprint_line, print_lines};
use crate::startup::raise_open_files;

/// How long the cluster may take to be ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Between two looks at whether the cluster is ready.
const READY_WAIT: Duration = Duration::from_millis(50);

/// How long the ranks of its jobs may take to write their last checkpoints. A second request to end
/// does not wait for them.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Run a whole cluster on this machine until it is stopped
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster up --workers 2
          muster up --workers 4 --coordinators 3 --json

Jobs are submitted to it as to any cluster: muster submit JOB.toml. Ctrl-C ends all of it, its jobs behind a \
checkpoint; the same command goes on with them from there. A second Ctrl-C ends it at once. SIGTERM, SIGHUP, \
SIGUSR1 and SIGUSR2 do what Ctrl-C does.")]
pub(crate) struct Up {
    /// How many workers, with one slot for a rank on processors each; GPUs are dealt among them
    #[arg(long, value_name = "N", default_value_t = 1)]
    workers: u32,
    /// How many coordinators: 3 go on without any one of them [default: as many as before, or 1]
    #[arg(long, value_name = "N", value_parser = one_three_or_five)]
    coordinators: Option<u32>,
    /// Where the first coordinator listens; the others on the ports above. 0 takes free ones
    #[arg(long, value_name = "PORT", default_value_t = 4600)]
    port: u16,
    /// How many threads a rank computes with [default: its share of the processors]
    #[arg(long, value_name = "N", value_parser = at_least_one::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    /// Where it keeps its state and, unless jobs say otherwise, their checkpoints
    /// [default: muster in the XDG state folder]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    /// Print one line of JSON once it is ready
    #[arg(long)]
    json: bool,
}

/// The GPUs that one of several workers lends, as its `--gpus` takes them: each GPU goes to one
/// worker.
fn gpus_of_worker(num_gpus: usize, number: u32, workers: u32) -> String {
    let step = workers.max(1) as usize;
    let gpus = (number as usize..num_gpus).step_by(step);
    let gpus: Vec<String> = gpus.map(|gpu| gpu.to_string()).collect();
    if gpus.is_empty() {
        "none".to_owned()
    } else {
        gpus.join(",")
    }
}

impl Up {
    pub(crate) async fn run(self) -> Outcome {
        raise_open_files();
        let folder = state_folder(self.state.as_deref())?.join("up");
        let _lock = lock(&folder, "")?;
        let mut signals = Signals::new()?;
        let mut supervisor = Supervisor::new(LEAVE_TIMEOUT)?;
        let outcome = tokio::select! {
            outcome = self.run_cluster(&folder, &mut supervisor) => outcome,
            _ = signals.next() => {
                eprint_line(
                    "ending: jobs go on from here with the same command; Ctrl-C again ends at once",
                );
                Ok(ExitCode::SUCCESS)
            }
        };
        tokio::select! {
            () = supervisor.end() => {}
            () = signals.immediate() => {}
        }
        outcome
    }

    /// Starts the cluster, and returns only when a part of it fails.
    async fn run_cluster(&self, folder: &Path, supervisor: &mut Supervisor) -> Outcome {
        let coordinators = CoordinatorGroup {
            folder: folder.to_owned(),
            host: Ipv4Addr::LOCALHOST.into(),
            num_members: self.coordinators.unwrap_or_else(|| num_before(folder)),
            port: self.port,
            arguments: vec![
                "--checkpoints".to_owned(),
                folder.join("checkpoints").display().to_string(),
            ],
        };
        let members = coordinators.start(supervisor).await?;
        let join = addresses(&members);
        let _announcement = announce("up", &join);
        let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let share = (processors / self.workers.max(1) as usize).max(1);
        let threads = self
            .threads
            .map_or(share, std::num::NonZero::get)
            .to_string();
        let num_gpus = Inventory::of_this_machine().usable().len();
        let mut workers = Vec::new();
        for number in 0..self.workers {
            let gpus = gpus_of_worker(num_gpus, number, self.workers);
            let spec = worker_spec(
                folder,
                &format!("worker-{number}"),
                &join,
                &["--threads", &threads, "--gpus", &gpus],
            );
            let name = spec.name.clone();
            workers.push((name, supervisor.start_worker(spec)?));
        }
        let ready = tokio::select! {
            ready = self.until_ready(folder, &join) => ready,
            Some(failure) = supervisor.failed.recv() => Err(failure),
        };
        ready?;
        self.print_ready(&members, &workers);
        match supervisor.failed.recv().await {
            Some(failure) => Err(failure),
            None => Ok(ExitCode::SUCCESS),
        }
    }

    /// Waits until a coordinator leads and all workers are connected.
    async fn until_ready(&self, folder: &Path, join: &[String]) -> Result<(), Failure> {
        let options = Options {
            timeout: READY_TIMEOUT,
            advice: format!("the coordinators' logs are in {}", folder.display()),
            ..Options::default()
        };
        let client = Client::new(join.to_vec(), options)?;
        let start = Instant::now();
        loop {
            let nodes = client.nodes().await?.nodes;
            let num_connected = nodes.iter().filter(|node| node.connected).count();
            if num_connected >= self.workers as usize {
                return Ok(());
            }
            if start.elapsed() > READY_TIMEOUT {
                return Err(Failure::failed(format!(
                    "only {num_connected} of {} workers came; their logs are in the state folder",
                    self.workers
                )));
            }
            tokio::time::sleep(READY_WAIT).await;
        }
    }

    fn print_ready(&self, members: &[Member], workers: &[(String, u32)]) {
        let page = members.first().and_then(|member| member.dashboard.clone());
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
                "dashboard": page,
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
        lines.extend(page.map(|page| format!("page         {page}")));
        let all = addresses(members).join(",");
        lines.push(if all == "127.0.0.1:4600" {
            "ready: muster submit JOB.toml; Ctrl-C ends all of it".to_owned()
        } else {
            format!("ready: export MUSTER_COORDINATOR={all}, then muster submit JOB.toml; Ctrl-C ends all of it")
        });
        print_lines(lines);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gpu_is_dealt_to_one_worker() {
        let deal = |num_gpus, workers| -> Vec<String> {
            let numbers = 0..workers;
            numbers
                .map(|number| gpus_of_worker(num_gpus, number, workers))
                .collect()
        };
        assert_eq!(deal(0, 2), ["none", "none"]);
        assert_eq!(deal(1, 2), ["0", "none"]);
        assert_eq!(deal(5, 2), ["0,2,4", "1,3"]);
    }
}
