//! Answers the requests of this worker's ranks. A rank reaches only the files of its own job.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::copies::RecordName;
use muster_cluster::state::OUTPUTS_PREFIX;
use muster_filestore::space::Margin;
use muster_filestore::{names, on_thread};
use muster_proto::v1;
use muster_storage::is_out_of_space;
use prost::Message as _;
use v1::store_request::Operation;

use super::holder::Status;
use super::transfers::Transfers;
use super::wire;
use crate::registry::{ProcessRegistry, is_same_token};

/// The time for which a file is sought, and the shorter one if its holders say that they have lost
/// it. Machines with a copy may be restarting, or reconnecting to a new leader.
const FETCH_PATIENCE: Duration = Duration::from_secs(60);
const LOST_PATIENCE: Duration = Duration::from_secs(3);

/// The maximum length of the texts in a rank's probe.
const MAX_PROBE_BYTES: usize = 8192;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the job of the process that sent `hello`, if this worker started it.
pub(super) fn authenticate(registry: &ProcessRegistry, hello: &v1::RankHello) -> Option<String> {
    let mut entries = registry.entries().into_iter();
    let entry = entries.find(|entry| is_same_token(entry.token.as_bytes(), &hello.token))?;
    Some(entry.key.job)
}

/// Answers the request on one connection.
pub(super) async fn serve(
    transfers: Arc<Transfers>,
    status: Arc<Status>,
    job: String,
    stream: tokio::net::TcpStream,
) {
    let served = async {
        let stream = Arc::new(stream.into_std()?);
        stream.set_nonblocking(false)?;
        let reader = Arc::clone(&stream);
        let request: v1::StoreRequest = on_thread(move || wire::read(&mut &*reader)).await?;
        let answered = match request.operation {
            Some(Operation::Get(name)) => get(&transfers, &job, &name).await,
            // A rank must not choose the owner in a record.
            Some(Operation::Put(name)) if RecordName::parse(&name).is_none() => {
                let plan = status.plan(&job);
                let stored = put(&transfers, plan, &name, request.bytes, Arc::clone(&stream));
                stored.await.map(|reply| (reply, None))
            }
            Some(Operation::Describe(metadata)) => {
                let stored = describe(&transfers, status.plan(&job), metadata).await;
                stored.map(|()| (v1::StoreReply::default(), None))
            }
            Some(Operation::UseWorkFolder(usage)) => {
                let unstored = transfers.unstored.clone();
                let name = format!("{job}-{}", usage.folder_suffix);
                let added = on_thread(move || unstored.add(&name, usage.generation));
                added.await.map(|()| (v1::StoreReply::default(), None))
            }
            Some(Operation::Probe(probe))
                if probe.id.len() + probe.path.len() <= MAX_PROBE_BYTES =>
            {
                let probe = v1::FolderProbe { job, ..probe };
                let reply = v1::StoreReply {
                    sharing: status.sharing(probe, request.waits).await.into(),
                    ..v1::StoreReply::default()
                };
                Ok((reply, None))
            }
            _ => Err(ErrorKind::Unsupported.into()),
        };
        let (reply, file) = answered.unwrap_or_else(|error| (wire::failure(&error), None));
        on_thread(move || wire::write(&mut &*stream, &reply, file)).await
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "a rank's request for a file failed");
    }
}

async fn get(
    transfers: &Transfers,
    job: &str,
    name: &str,
) -> io::Result<(v1::StoreReply, Option<File>)> {
    let start = Instant::now();
    loop {
        let location = transfers.locate(job, name).await;
        let is_lost = location.as_ref().is_ok_and(|location| location.is_lost);
        let fetched = async {
            let location = location?;
            let key = location.key.clone().unwrap_or_default();
            let is_surplus = name.starts_with(OUTPUTS_PREFIX) && !transfers.store.contains(&key);
            let found = transfers.fetch(job, &location).await?;
            // The rank is about to unpack it, and can still read it once it is removed.
            if is_surplus && transfers.store.room(Margin::WorkerOutputs) < found.1 {
                transfers.store.remove(&key)?;
            }
            io::Result::Ok(found)
        };
        let error = match fetched.await {
            Ok((file, bytes)) => {
                let reply = v1::StoreReply {
                    bytes,
                    ..v1::StoreReply::default()
                };
                return Ok((reply, Some(file)));
            }
            Err(error) => error,
        };
        let is_lost = is_lost && error.kind() == ErrorKind::NotFound;
        let is_final = error.kind() == ErrorKind::PermissionDenied || is_out_of_space(&error);
        let patience = if is_lost {
            LOST_PATIENCE
        } else {
            FETCH_PATIENCE
        };
        if is_final || start.elapsed() >= patience {
            let reply = v1::StoreReply {
                is_lost,
                is_missing: error.kind() == ErrorKind::NotFound,
                ..wire::failure(&error)
            };
            return Ok((reply, None));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn put(
    transfers: &Transfers,
    plan: Option<v1::CheckpointPlan>,
    name: &str,
    bytes: u64,
    stream: Arc<TcpStream>,
) -> io::Result<v1::StoreReply> {
    let key = plan.as_ref().map(|plan| names::key(&plan.folder, name));
    let store = transfers.store.clone();
    let received = on_thread(move || {
        wire::receive_all(&mut &*stream, bytes, |content| {
            store.receive(&key.ok_or_else(no_plan)?, content, bytes)
        })
    });
    received.await.map_err(|error| transfers.explain(error))?;
    let plan = plan.ok_or_else(no_plan)?;
    let mut reply = v1::StoreReply {
        holders: vec![transfers.worker.clone()],
        ..v1::StoreReply::default()
    };
    let key = names::key(&plan.folder, name);
    match transfers.add_copy(&plan, &key).await {
        Ok(holder) => reply.holders.extend(holder),
        Err(error) => reply.copy_error = error.to_string(),
    }
    reply.holders.sort();
    Ok(reply)
}

/// Stores the record of one checkpoint. The leader later replaces it with one that also lists the
/// job's earlier checkpoints.
async fn describe(
    transfers: &Transfers,
    plan: Option<v1::CheckpointPlan>,
    metadata: v1::CheckpointMetadata,
) -> io::Result<()> {
    let plan = plan.ok_or_else(no_plan)?;
    let manifest = metadata.manifest.ok_or(ErrorKind::InvalidInput)?;
    let name = RecordName::of(&[manifest.clone().into()]).ok_or(ErrorKind::InvalidInput)?;
    let record = v1::Found {
        manifests: vec![manifest],
        settings: metadata.settings,
        job_id: metadata.job_id,
        owner: plan.owner,
        stamp_ms: metadata.stamp_ms,
    };
    let content = record.encode_to_vec();
    let store = transfers.store.clone();
    let key = names::key(&plan.folder, &names::record(name, &content));
    on_thread(move || store.receive(&key, &content[..], content.len() as u64)).await
}

fn no_plan() -> io::Error {
    io::Error::other("this worker has no connection to a coordinator")
}
