//! Stores the outputs of a job on two machines, or in its bucket.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::process::Stdio;
use std::time::Duration;

use muster_cluster::state::generation_of_archive;
use muster_filestore::space::Margin;
use muster_filestore::{names, on_thread};
use muster_proto::{frame, v1};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

use super::outputs;
use super::packer::{Event, Packer};
use super::transfers::Transfers;
use crate::child::LaunchOptions;
use crate::masking::Masker;
use crate::secrets::Secrets;

/// The time for which the packing may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The time limit for naming the outputs on a worker that stores none. The job's end waits for it.
const SKIP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum length of a problem's description, which the coordinators store.
const MAX_PROBLEM_CHARS: usize = 500;

/// The maximum length of the identity of a program's folder, which they store too.
const MAX_PROGRAM_FOLDER_BYTES: usize = 1000;

/// The storing of one job's outputs.
struct Storing<'a> {
    transfers: &'a Transfers,
    order: &'a v1::SendFile,
    store: &'a v1::StoreOutputs,
    /// With 0, the outputs are only named.
    max_bytes: u64,
    /// The places for a second copy. It is emptied once they have failed.
    plan: Option<v1::CheckpointPlan>,
    /// The size of the archives that have yet to be packed.
    remaining_bytes: u64,
    archives: Vec<v1::FileRef>,
}

/// Carries out the leader's order. Every failure becomes the reply's `problem`, unless nothing was
/// to be stored.
pub(super) async fn store(
    transfers: &Transfers,
    order: &v1::SendFile,
    store: &v1::StoreOutputs,
    launch: &LaunchOptions,
) -> v1::StoreOutputsReply {
    let max_bytes = if store.lists_only {
        0
    } else {
        transfers.max_output_bytes
    };
    let mut storing = Storing {
        transfers,
        order,
        store,
        max_bytes,
        plan: store.plan.clone(),
        remaining_bytes: 0,
        archives: Vec::new(),
    };
    let mut reply = match storing.run(launch).await {
        Ok(mut reply) => {
            // The last archive lists the others.
            reply.file = reply.file.and_then(|_| storing.archives.pop());
            reply
        }
        Err(error) => {
            storing.add_leftovers();
            v1::StoreOutputsReply {
                problem: transfers.explain(error).to_string(),
                ..v1::StoreOutputsReply::default()
            }
        }
    };
    reply.parts = storing.archives;
    let is_offered = |name: &String| store.stored_parts.iter().any(|it| it.name == *name);
    if !reply.reused.iter().all(is_offered) {
        reply.reused.clear();
        "the process that packs them has named an unknown archive".clone_into(&mut reply.problem);
    }
    if reply.program_folder.len() > MAX_PROGRAM_FOLDER_BYTES {
        reply.program_folder.clear();
    }
    if reply.problem.is_empty()
        && reply.skipped.is_empty()
        && let Some(generation) = generation_of_archive(&store.prefix)
    {
        let name = format!("{}-{}", order.job, order.folder_suffix);
        transfers.unstored.remove(&name, generation.0);
    }
    let masker = Masker::new(&Secrets(store.secrets.clone()));
    // The text may name the job's files, and becomes one line of its log.
    let sanitize = |text: &str| -> String {
        let text = masker.mask(text).replace(char::is_control, " ");
        text.chars().take(MAX_PROBLEM_CHARS).collect()
    };
    if max_bytes == 0 {
        let skipped = if reply.problem.is_empty() {
            reply.skipped
        } else {
            format!("cannot list them: {}", reply.problem)
        };
        return v1::StoreOutputsReply {
            skipped: sanitize(&skipped),
            program_folder: reply.program_folder,
            last_world: reply.last_world,
            ..v1::StoreOutputsReply::default()
        };
    }
    v1::StoreOutputsReply {
        problem: sanitize(&reply.problem),
        skipped: String::new(),
        ..reply
    }
}

impl Storing<'_> {
    async fn run(&mut self, launch: &LaunchOptions) -> io::Result<v1::StoreOutputsReply> {
        let store = self.store;
        let options = [format!("--store-bytes={}", self.max_bytes)];
        let mut command = outputs::command(self.order, launch, &options).await?;
        Secrets(store.secrets.clone()).add_to(&mut command);
        let mut process = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut input = process.stdin.take().ok_or(ErrorKind::BrokenPipe)?;
        let pipe = process.stdout.take().ok_or(ErrorKind::BrokenPipe)?;
        let pipe = File::from(pipe.into_owned_fd()?);
        // The job's account must not get the tickets of other workers.
        let request = frame::encode(&v1::StoreOutputs {
            plan: None,
            secrets: std::collections::BTreeMap::default(),
            ..store.clone()
        });
        let packer = Packer {
            store: self.transfers.store.clone(),
            folder: store.plan.as_ref().map(|plan| plan.folder.clone()),
            prefix: store.prefix.clone(),
            // Long names and the listing add to the size that the packer has counted.
            max_bytes: self.max_bytes.saturating_mul(4).saturating_add(1 << 20),
        };
        let (sender, events) = mpsc::channel(1);
        let received = on_thread(move || packer.receive(pipe, &sender));
        let stored = async {
            tokio::time::timeout(STALL_TIMEOUT, input.write_all(&request)).await??;
            self.follow(events).await
        };
        let (_, reply) = tokio::try_join!(received, stored)?;
        reply.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }

    /// Handles the packer's events. Returns `None` if it has failed.
    async fn follow(
        &mut self,
        mut events: mpsc::Receiver<Event>,
    ) -> io::Result<Option<v1::StoreOutputsReply>> {
        let timeout = if self.max_bytes == 0 && !self.store.lists_only {
            SKIP_TIMEOUT
        } else {
            STALL_TIMEOUT
        };
        let stalled = |_| io::Error::other(format!("no progress for {} s", timeout.as_secs()));
        loop {
            let event = tokio::time::timeout(timeout, events.recv()).await;
            match event.map_err(stalled)? {
                Some(Event::Progress) => {}
                Some(Event::Total(bytes)) => {
                    self.remaining_bytes = bytes;
                    let has_room = (self.store.coordinator_room_bytes).is_none_or(|it| bytes <= it);
                    if let Some(plan) = &mut self.plan {
                        plan.has_remote_coordinators &= has_room;
                    }
                }
                Some(Event::Archive(file)) => self.keep(file).await?,
                Some(Event::Reply(reply)) => return Ok(Some(reply)),
                None => return Ok(None),
            }
        }
    }

    /// Adds the archives that have arrived after a failure, so that the leader retires them too.
    fn add_leftovers(&mut self) {
        let Some(plan) = &self.plan else { return };
        for name in self.transfers.store.listing(&plan.folder).names {
            let is_new = self.archives.iter().all(|it| it.name != name);
            if is_new && self.max_bytes > 0 && name.starts_with(&self.store.prefix) {
                self.archives.push(v1::FileRef {
                    name,
                    ..v1::FileRef::default()
                });
            }
        }
    }

    /// Gives a new archive its second copy. The first one stays only if this worker has room for it.
    async fn keep(&mut self, file: v1::FileRef) -> io::Result<()> {
        let transfers = self.transfers;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(file.bytes);
        let index = self.archives.len();
        self.archives.push(file);
        let Some(plan) = &mut self.plan else {
            return Ok(());
        };
        let file = &mut self.archives[index];
        let key = names::key(&plan.folder, &file.name);
        match transfers.add_copy(plan, &key).await {
            Ok(holder) => file.holders.extend(holder),
            // Clients warn about a single holder, and the leader repairs it.
            Err(error) => {
                tracing::warn!(
                    job = self.order.job,
                    "cannot copy the job's outputs: {error}"
                );
                plan.peers.clear();
                plan.has_remote_coordinators = false;
            }
        }
        // The peers before the one that took it have failed.
        let holder = file.holders.first();
        let position = plan.peers.iter().position(|it| Some(&it.worker) == holder);
        plan.peers.drain(..position.unwrap_or(plan.peers.len()));
        if transfers.store.room(Margin::WorkerOutputs) > self.remaining_bytes {
            file.holders.push(transfers.worker.clone());
            file.holders.sort();
            return Ok(());
        }
        transfers.store.remove(&key)?;
        if file.holders.is_empty() {
            let message =
                "no machine has room for their archive; free up disk space, or use a bucket";
            return Err(io::Error::other(message));
        }
        Ok(())
    }
}
