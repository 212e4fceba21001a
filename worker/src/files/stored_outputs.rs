//! Stores the outputs of a finished job on two machines, or in its bucket. The daemon only reads a
//! pipe from a process under the job's account, and does not trust that process.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::Duration;

use muster_cluster::state::generation_of_archive;
use muster_filestore::{names, on_thread};
use muster_proto::v1;

use super::transfers::Transfers;
use super::{outputs, wire};
use crate::child::LaunchOptions;
use crate::masking::Masker;
use crate::secrets::Secrets;

const TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The time limit for naming the outputs on a worker that stores none. The job's end waits for it.
const SKIP_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum length of a problem's description, which the coordinators store.
const MAX_PROBLEM_CHARS: usize = 500;

/// The maximum length of the identity of a program's folder, which they store too.
const MAX_PROGRAM_FOLDER_BYTES: usize = 1000;

/// Carries out the leader's order. Every failure becomes the reply's `problem`, unless nothing was
/// to be stored.
pub(super) async fn store(
    transfers: &Transfers,
    order: &v1::SendFile,
    store: &v1::StoreOutputs,
    launch: &LaunchOptions,
) -> v1::StoredOutputs {
    let (max_bytes, timeout) = match transfers.max_output_bytes {
        _ if store.lists_only => (0, TIMEOUT),
        0 => (0, SKIP_TIMEOUT),
        max_bytes => (max_bytes, TIMEOUT),
    };
    let attempt = try_store(transfers, order, store, launch, max_bytes);
    let stored = tokio::time::timeout(timeout, attempt).await;
    let mut reply = v1::StoredOutputs::default();
    let problem = match stored {
        Ok(Ok(packed)) => {
            reply.file = packed.file;
            reply.directory_id = packed.directory_id;
            reply.skipped = packed.skipped;
            if packed.program_folder.len() <= MAX_PROGRAM_FOLDER_BYTES {
                reply.program_folder = packed.program_folder;
            }
            packed.problem
        }
        Ok(Err(error)) => transfers.explain(error).to_string(),
        Err(_) => format!("timed out after {} s", timeout.as_secs()),
    };
    if problem.is_empty()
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
        let skipped = if problem.is_empty() {
            reply.skipped
        } else {
            format!("cannot list them: {problem}")
        };
        return v1::StoredOutputs {
            skipped: sanitize(&skipped),
            program_folder: reply.program_folder,
            ..v1::StoredOutputs::default()
        };
    }
    v1::StoredOutputs {
        problem: sanitize(&problem),
        skipped: String::new(),
        ..reply
    }
}

async fn try_store(
    transfers: &Transfers,
    order: &v1::SendFile,
    store: &v1::StoreOutputs,
    launch: &LaunchOptions,
    max_bytes: u64,
) -> io::Result<v1::StoredOutputs> {
    let mut options = vec![
        format!("--store={}", store.prefix),
        format!("--max-bytes={max_bytes}"),
    ];
    if store.includes_project_copy {
        options.push("--include-project-copy".to_owned());
    }
    if store.plan.is_none() {
        options.push(format!("--bucket={}", store.bucket));
    }
    let mut command = outputs::packer(order, launch, &options).await?;
    Secrets(store.secrets.clone()).add_to(&mut command);
    let mut packer = command.kill_on_drop(true).spawn()?;
    let pipe = packer.stdout.take().ok_or(ErrorKind::BrokenPipe)?;
    let mut pipe = File::from(pipe.into_owned_fd()?);
    let read = on_thread(move || Ok((wire::read::<v1::StoredOutputs>(&mut pipe)?, pipe)));
    let failed = |error| io::Error::other(format!("the process that packs them failed: {error}"));
    let (mut reply, pipe) = read.await.map_err(failed)?;
    let Some(file) = reply.file.as_mut().filter(|_| max_bytes > 0) else {
        return Ok(reply);
    };
    // Long names and the summary add to the size that the packer has counted.
    let max_archive_bytes = max_bytes.saturating_mul(2).saturating_add(1 << 20);
    let hash = blake3::Hash::from_hex(&file.hash).map_err(io::Error::other)?;
    if file.bytes > max_archive_bytes {
        return Err(io::Error::other("they grew while they were being packed"));
    }
    file.name = format!("{}-{}.tar", store.prefix, &hash.to_hex()[..16]);
    file.holders.clear();
    let Some(plan) = &store.plan else {
        return Ok(reply);
    };
    let key = names::key(&plan.folder, &file.name);
    let files = transfers.store.clone();
    let incoming = key.clone();
    let bytes = file.bytes;
    on_thread(move || files.receive(&incoming, pipe, bytes)).await?;
    file.holders.push(transfers.worker.clone());
    match transfers.add_copy(plan, &key).await {
        Ok(holder) => file.holders.extend(holder),
        // Clients warn about a single holder, and the leader repairs it.
        Err(error) => tracing::warn!(job = order.job, "cannot copy the job's outputs: {error}"),
    }
    file.holders.sort();
    Ok(reply)
}
