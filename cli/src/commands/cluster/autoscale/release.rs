//! `muster autoscale --release`: destroys a machine that the autoscaler keeps.

use std::collections::BTreeSet;

use muster_proto::v1;

use super::observe::{Cluster, DRAIN_REASON};
use super::provider::Provider;
use crate::commands::cluster::unique_files::UniqueFiles;
use crate::failure::Failure;
use crate::render::output::{eprint_line, escape_control_chars};

/// The silence below which a worker may only be slow, so that its jobs still count as running.
const MAX_STALL_MS: u64 = 10_000;

/// A machine to destroy, and the losses that the operator accepts.
pub(super) struct Release<'a> {
    pub(super) name: &'a str,
    pub(super) discarded_jobs: &'a [String],
    pub(super) discards_unknown: bool,
}

impl Release<'_> {
    /// Destroys the machine, unless a job is running there, or it has files that were not named.
    pub(super) async fn run(
        &self,
        cluster: &Cluster,
        providers: &[Provider],
    ) -> Result<(), Failure> {
        let name = self.name;
        let unknown = || {
            Failure::bad_input(format!(
                "--release {name}: no pool lists this machine; see the names with --dry-run"
            ))
        };
        let provider = providers.iter().find(|it| name.starts_with(&it.prefix));
        let provider = provider.ok_or_else(unknown)?;
        let machines = provider.list().await.map_err(Failure::failed)?;
        let machine = machines
            .iter()
            .find(|it| it.name == name)
            .ok_or_else(unknown)?;
        let (workers, _) = cluster.workers(&BTreeSet::new()).await?;
        let worker = workers.get(name);
        let client = &cluster.client;

        // A machine that has to stay should stay in service, so this check precedes the drain.
        let request = v1::OnlyCopiesRequest {
            workers: vec![name.to_owned()],
            is_drain: false,
        };
        let mut copies = client.only_copies(request).await?;
        copies.retain(|it| !it.problem.is_empty());
        let is_silent = worker.is_none_or(|it| it.offline_ms >= Some(MAX_STALL_MS));
        self.check(UniqueFiles {
            copies,
            is_silent,
            ..UniqueFiles::default()
        })?;

        // The drain also lets the autoscaler remove the worker at once.
        if !is_silent {
            client.drain_if_idle(name, DRAIN_REASON).await?;
            self.check(UniqueFiles::wait_for(client, name, true).await?)?;
        } else if worker.is_some() {
            client.drain_with_reason(name, true, DRAIN_REASON).await?;
        }
        provider
            .destroy(&machine.id)
            .await
            .map_err(Failure::failed)?;
        eprint_line(&format!("destroyed {name}"));
        Ok(())
    }

    /// Refuses to lose a file that the operator has not given up, and names all that would be lost.
    fn check(&self, mut files: UniqueFiles) -> Result<(), Failure> {
        let name = self.name;
        files
            .copies
            .retain(|copy| copy.workers.iter().any(|it| it == name));
        let jobs = BTreeSet::from_iter(files.copies.iter().map(|copy| &copy.job));
        let is_accepted = jobs.iter().all(|job| self.discarded_jobs.contains(job));
        if is_accepted && (self.discards_unknown || !files.is_silent) {
            return Ok(());
        }
        files.print(name);
        let mut options = Vec::from_iter(jobs.iter().map(|job| format!("--discard {job}")));
        options.extend(files.is_silent.then(|| "--discard-unknown".to_owned()));
        Err(Failure::failed(format!(
            "the files above would be lost with {name}; save what you need with `muster download JOB` or \
             `muster export JOB`, then repeat this command with {}",
            escape_control_chars(&options.join(" "))
        )))
    }
}
