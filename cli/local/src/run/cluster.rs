//! The coordinators and the workers of one local run.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use muster_client::{Client, Options};
use muster_cluster::job::Resources;
use muster_program::input::SharedInput;
use muster_program::node::Node;
use muster_runs::failure::Failure;
use muster_runs::process::CURRENT_EXE;

use super::{PROGRESS_FILE, Run};
use crate::access::worker_token;
use crate::coordinator_group::{CoordinatorGroup, addresses, worker_spec};
use crate::output::WORKER_NAME_PREFIX;
use crate::supervisor::{ChildSpec, Supervisor};
use crate::tasks::{ServedCheckpoints, WorkerSettings};

/// The timeout for requests to this run's coordinator. It is long because the coordinator may be
/// restarting.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);

/// The time that the job waits for more workers once it has the minimum number of ranks. A long
/// wait is harmless, because all workers connect promptly unless one fails to start.
const GATHER_TIMEOUT: Duration = Duration::from_secs(30);

/// The bounds of the time that the job waits for a silent worker that has the only copy of its state.
const MIN_FALLBACK_TIME: Duration = Duration::from_mins(10);
const MAX_FALLBACK_TIME: Duration = Duration::from_hours(24);

/// The time that a launcher takes to notice an outage, and to rejoin after it.
const REJOIN_MARGIN: Duration = Duration::from_mins(1);

/// The number of ranks up to which each has its own worker, and the ranks per worker beyond it. A
/// thousand workers that connect on a few CPUs leave the coordinator no time to accept them.
const MAX_SINGLE_RANK_WORKERS: u32 = 256;
const RANKS_PER_SHARED_WORKER: u32 = 8;

/// The niceness of the workers and ranks of a run beyond that number. At equal priority, the
/// coordinator would get a thousandth of the CPUs while the ranks connect, and miss the timeouts
/// of its clients.
const LARGE_RUN_NICENESS: i32 = 19;

/// Returns the number of ranks of each worker on this machine.
fn worker_sizes(num_ranks: u32, may_share: bool) -> Vec<u32> {
    let size = if may_share && num_ranks > MAX_SINGLE_RANK_WORKERS {
        RANKS_PER_SHARED_WORKER
    } else {
        1
    };
    let first_ranks = (0..num_ranks).step_by(size as usize);
    first_ranks
        .map(|first| size.min(num_ranks - first))
        .collect()
}

impl Run<'_> {
    /// Starts the coordinators. Returns their addresses, a client, and the workers to start.
    pub(super) async fn start_coordinators(
        &self,
        supervisor: &mut Supervisor,
    ) -> Result<(Vec<String>, Client, Vec<ChildSpec>), Failure> {
        let host = match self.rendezvous {
            Some(rendezvous) => rendezvous.host().await?,
            None => Ipv4Addr::LOCALHOST.into(),
        };
        let group = self.coordinators(host);
        let (members, probe_file) =
            tokio::join!(group.start(supervisor), Box::pin(self.share_probe()));
        let members = members?;
        let options = Options {
            timeout: COORDINATOR_TIMEOUT,
            advice: format!(
                "its log is in {}; run the same command to resume from the last checkpoint",
                self.folder.display()
            ),
            ..Options::default()
        };
        let client = tokio::select! {
            client = group.connect(&members, options) => client?,
            Some(failure) = supervisor.failure_rx.recv() => return Err(failure),
        };
        let join = addresses(&members);
        let workers = self.worker_specs(&join, &client, probe_file).await?;
        Ok((join, client, workers))
    }

    /// Finds this binary's numerics class once for all workers. Returns the file that has it.
    async fn share_probe(&self) -> Option<String> {
        let probe = muster_worker::share_probe(CURRENT_EXE.as_ref()).await?;
        let file = self.folder.join("probe.json");
        std::fs::write(&file, probe).ok()?;
        Some(file.display().to_string())
    }

    async fn worker_specs(
        &self,
        join: &[String],
        client: &Client,
        probe_file: Option<String>,
    ) -> Result<Vec<ChildSpec>, Failure> {
        let mut specs = Vec::new();
        let prefix = self
            .rendezvous
            .and_then(|rendezvous| rendezvous.worker_prefix.as_deref())
            .unwrap_or_default();
        let threads = self.threads.to_string();
        // The ranks of one worker would have to fit their requests into the machine together.
        let may_share =
            self.gpus.is_empty() && *self.request.job.spec.resources() == Resources::default();
        for (index, size) in worker_sizes(self.workers, may_share).iter().enumerate() {
            let devices = size.to_string();
            let gpu = self.gpus.get(index).map(u32::to_string);
            let gpus = gpu.as_deref().unwrap_or("none");
            let mut extra_arguments =
                vec!["--threads", &threads, "--devices", &devices, "--gpus", gpus];
            if self.shares_gpus {
                extra_arguments.push("--share-gpus");
            }
            if let Some(file) = &probe_file {
                extra_arguments.extend(["--shared-probe", file]);
            }
            let name = format!("{prefix}{WORKER_NAME_PREFIX}{index}");
            let token = worker_token(client, &name).await?;
            let mut spec =
                worker_spec(self.folder, &name, join, token.as_deref(), &extra_arguments)?;
            spec.variables
                .extend(self.node.map(Node::to_variable).transpose()?);
            let file = self.folder.join(PROGRESS_FILE).display().to_string();
            spec.variables
                .push(("MUSTER_PROGRESS_FILE".to_owned(), file));
            spec.variables
                .extend(self.input.iter().flat_map(SharedInput::variables));
            spec.variables
                .push((muster_rank::LOCAL_RUN_ENV_VAR.to_owned(), "1".to_owned()));
            if self.rendezvous.is_none() {
                let name = muster_worker::ONE_MACHINE_ENV_VAR.to_owned();
                spec.variables.push((name, "1".to_owned()));
            }
            if self.workers > MAX_SINGLE_RANK_WORKERS {
                spec.niceness = LARGE_RUN_NICENESS;
            }
            specs.push(spec);
        }
        Ok(specs)
    }

    /// Returns the worker settings for the other machines of a multi-machine run. They match this
    /// machine's settings.
    pub(super) fn worker_settings(&self, join: &[String]) -> WorkerSettings {
        WorkerSettings {
            job: self.request.job.spec.name.to_string(),
            join: join.to_vec(),
            slots: self.workers,
            threads: self.threads,
            has_gpus: !self.gpus.is_empty(),
            task_gpus: self.task_gpus.clone(),
            node: self.node.cloned(),
            checkpoints: self
                .served_checkpoints
                .as_ref()
                .map(ServedCheckpoints::access),
        }
    }

    fn coordinators(&self, host: IpAddr) -> CoordinatorGroup {
        let checkpoints = self.folder.join("checkpoints").display().to_string();
        let detect_ms = self.detect_ms.to_string();
        let gather = self
            .rendezvous
            .and_then(|rendezvous| rendezvous.last_call_timeout);
        let gather_ms = gather.unwrap_or(GATHER_TIMEOUT).as_millis().to_string();
        let join_timeout = self
            .rendezvous
            .map(|it| it.join_timeout)
            .unwrap_or_default();
        let fallback_time = join_timeout
            .saturating_add(REJOIN_MARGIN)
            .clamp(MIN_FALLBACK_TIME, MAX_FALLBACK_TIME);
        let fallback_after_ms = fallback_time.as_millis().to_string();
        let arguments = [
            "--checkpoints",
            &checkpoints,
            "--detect-ms",
            &detect_ms,
            "--gather-ms",
            &gather_ms,
            "--fallback-after-ms",
            &fallback_after_ms,
            "--disk-reserve-mib=0",
            "--no-compress-events",
            "--dashboard",
            "none",
        ];
        CoordinatorGroup {
            folder: self.folder.to_owned(),
            host,
            num_members: self.coordinators,
            port: 0,
            is_secure: self.rendezvous.is_some(),
            arguments: arguments.map(str::to_owned).to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_share_workers_only_in_a_large_run() {
        assert_eq!(worker_sizes(256, true), [1; 256]);
        assert_eq!(worker_sizes(1024, true), [8; 128]);
        assert_eq!(worker_sizes(259, true), [&[8; 32][..], &[3]].concat());
        assert_eq!(worker_sizes(1024, false), [1; 1024]);
    }
}
