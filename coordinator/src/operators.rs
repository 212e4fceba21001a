//! The `Operators` gRPC service, which reports the status of the coordinators' Raft group, changes
//! its membership, transfers leadership, tests hooks and streams backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use muster_coordinator_core::consensus::{Change, ReplicaId, Status as ReplicaStatus};
use muster_coordinator_core::{Member, Reply};
use muster_proto::v1;
use muster_proto::v1::operators_server::Operators;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::access::Principal;
use crate::backup;
use crate::driver_handle::{Call, Handle};
use crate::event_files::EventFiles;
use crate::hooks::{self, Hook};
use crate::snapshots;
use crate::store::thread::SyncStats;
use crate::system::free_bytes;
use crate::task;

/// Timeout for a leadership transfer. It is shorter than the client's request timeout, so that the
/// client receives the outcome.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The directories and log store statistics reported to operators.
#[derive(Clone, Debug)]
pub(crate) struct Storage {
    pub(crate) data: PathBuf,
    pub(crate) snapshots: PathBuf,
    pub(crate) syncs: Arc<SyncStats>,
    /// The size of the event files, and the time until which it is reused.
    pub(crate) events_size: Arc<Mutex<Option<(u64, Instant)>>>,
}

impl Storage {
    /// Returns the recent size of the event files. Every job has one, and dashboards ask each second.
    fn event_bytes(&self) -> u64 {
        /// A size is reused for this multiple of the time that measuring it took.
        const REUSE_FACTOR: u32 = 1000;
        let mut cached = (self.events_size.lock()).unwrap_or_else(PoisonError::into_inner);
        let start = Instant::now();
        if let Some((num_bytes, _)) = cached.filter(|(_, until)| start < *until) {
            return num_bytes;
        }
        let num_bytes = directory_size(&self.data.join("events"));
        let lifetime = (start.elapsed() * REUSE_FACTOR).min(Duration::from_secs(300));
        *cached = Some((num_bytes, start + lifetime));
        num_bytes
    }
}

/// Maximum number of backup chunks queued for the client.
const MAX_QUEUED_CHUNKS: usize = 4;

/// The implementation of the `Operators` service.
#[derive(Debug)]
pub(crate) struct OperatorsService {
    pub(crate) driver: Handle,
    pub(crate) event_files: EventFiles,
    pub(crate) storage: Storage,
    pub(crate) hooks: Vec<Hook>,
}

#[tonic::async_trait]
impl Operators for OperatorsService {
    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::SnapshotChunk, Status>> + Send>>;

    async fn group(
        &self,
        _: Request<v1::GroupRequest>,
    ) -> Result<Response<v1::GroupReply>, Status> {
        Ok(Response::new(
            group_reply(&self.driver, &self.storage).await?,
        ))
    }

    async fn change_group(
        &self,
        request: Request<v1::ChangeGroupRequest>,
    ) -> Result<Response<v1::ChangeGroupReply>, Status> {
        let caller = Principal::of(&request)?;
        let reply = change_group(&self.driver, &caller, request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn transfer(
        &self,
        request: Request<v1::TransferRequest>,
    ) -> Result<Response<v1::TransferReply>, Status> {
        let caller = Principal::of(&request)?;
        let to = request.get_ref().to;
        let target = if to == 0 {
            String::new()
        } else {
            format!("member {to}")
        };
        caller.audit(&self.driver, "transfer", target).await?;
        let reply = transfer_leadership(&self.driver, to).await?;
        Ok(Response::new(reply))
    }

    async fn test_hooks(
        &self,
        request: Request<v1::TestHooksRequest>,
    ) -> Result<Response<v1::TestHooksReply>, Status> {
        self.driver.leadership().borrow().require_leader()?;
        let caller = Principal::of(&request)?;
        caller
            .audit(&self.driver, "test-hooks", String::new())
            .await?;
        Ok(Response::new(hooks::test(&self.hooks).await))
    }

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let caller = Principal::of(&request)?;
        caller.audit(&self.driver, "backup", String::new()).await?;
        let pin = self.event_files.pin();
        let snapshot_with_meta = self
            .driver
            .read_linearizable(|coordinator, _| coordinator.snapshot_with_meta());
        let snapshot_with_meta = snapshot_with_meta.await?;
        self.event_files.wait_written().await;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let event_files = self.event_files.clone();
        task::spawn(async move {
            let _pin = pin;
            if let Err(status) = backup::send(snapshot_with_meta, &event_files, &sender).await {
                // The client may have disconnected.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Returns this coordinator's local view of the group, and its disk usage.
async fn group_reply(driver: &Handle, storage: &Storage) -> Result<v1::GroupReply, Status> {
    let state = driver.read_local(|coordinator, _| {
        let options = coordinator.options();
        let status = coordinator.status();
        let members = coordinator.members().clone();
        let stranded = coordinator.view().stranded_workers();
        let ids = (coordinator.replicated().cluster_id(), options.cluster_id);
        (ids, options.id, status, members, stranded)
    });
    let ((cluster_id, group_id), id, status, members, stranded_workers) = state.await?;
    let last_change = driver.request(Call::LastLeaderChange).await?;
    let storage_copy = storage.clone();
    let index = status.snapshot;
    let usage = task::spawn_blocking(move || DiskUsage::measure(&storage_copy, index)).await;
    let usage = usage.map_err(|error| Status::internal(error.to_string()))?;
    let views = members
        .iter()
        .map(|(id, member)| member_view(id, member, &status));
    Ok(v1::GroupReply {
        cluster_id: cluster_id.to_vec(),
        group_id: group_id.to_vec(),
        id: id.0,
        role: status.role.as_str().to_owned(),
        term: status.term,
        leader: status.leader.map_or(0, |leader| leader.0),
        members: views.collect(),
        committed: status.committed,
        applied: status.applied,
        first_index: status.log.0,
        last_index: status.log.1,
        snapshot_index: status.snapshot,
        snapshot_age_ms: usage.snapshot_age_ms,
        snapshot_bytes: usage.snapshot_bytes,
        disk_used_bytes: usage.used_bytes,
        disk_free_bytes: usage.free_bytes,
        num_syncs: storage.syncs.count(),
        sync_us: storage.syncs.mean_us(),
        elected_ms: last_change.at_ms,
        elected_why: last_change.reason,
        pid: std::process::id(),
        version: muster_telemetry::version::NUMBER.to_owned(),
        commit: muster_telemetry::version::commit().to_owned(),
        newest_member: members.highest_id(),
        stranded_workers,
    })
}

fn member_view(id: ReplicaId, member: &Member, status: &ReplicaStatus) -> v1::MemberView {
    let kind = if status.membership.learners.contains(&id) {
        "learner"
    } else {
        "voter"
    };
    let peer = status.peers.iter().find(|peer| peer.id == id);
    v1::MemberView {
        id: id.0,
        address: member.address.clone(),
        kind: kind.to_owned(),
        matched: peer.map(|peer| peer.matched),
        is_active: peer.map(|peer| peer.is_active),
        needs_snapshot: peer.map(|peer| peer.needs_snapshot),
        is_known: member.store_id.is_some(),
    }
}

/// The size of a coordinator's data, and the free space on its disk.
#[derive(Debug, Default)]
struct DiskUsage {
    snapshot_age_ms: u64,
    snapshot_bytes: u64,
    used_bytes: u64,
    free_bytes: u64,
}

impl DiskUsage {
    /// Measures the disk usage. `index` is the log index of the newest snapshot.
    fn measure(storage: &Storage, index: u64) -> Self {
        let snapshot = fs::metadata(snapshots::file_path(&storage.snapshots, index)).ok();
        let modified = snapshot.as_ref().and_then(|file| file.modified().ok());
        let age = modified.and_then(|modified| modified.elapsed().ok());
        Self {
            snapshot_age_ms: age
                .map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            snapshot_bytes: snapshot.map_or(0, |file| file.len()),
            // Rank logs are not counted, and neither are checkpoints, which may be numerous and
            // remote.
            used_bytes: directory_size(&storage.data.join("log"))
                + directory_size(&storage.snapshots)
                + storage.event_bytes(),
            free_bytes: free_bytes(&storage.data).unwrap_or_default(),
        }
    }
}

/// Returns the total size of the files under a directory, skipping any that cannot be read.
fn directory_size(folder: &Path) -> u64 {
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = files.map(|file| match file.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_size(&file.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// Adds a member to the group, or removes one.
async fn change_group(
    driver: &Handle,
    caller: &Principal,
    request: v1::ChangeGroupRequest,
) -> Result<v1::ChangeGroupReply, Status> {
    use v1::change_group_request::Change as RequestedChange;
    let (change, address) = match request.change {
        Some(RequestedChange::Add(add)) => {
            muster_proto::address::endpoint(&add.address).map_err(Status::invalid_argument)?;
            (Change::AddLearner(ReplicaId(add.id)), add.address)
        }
        Some(RequestedChange::Remove(id)) => (Change::Remove(ReplicaId(id)), String::new()),
        None => {
            return Err(Status::invalid_argument(
                "the request does not specify a change",
            ));
        }
    };
    let (action, target) = match change {
        Change::Remove(id) => ("remove-member", id.0.to_string()),
        _ => ("add-member", address.clone()),
    };
    caller.audit(driver, action, target).await?;
    let (token_hint, rotation_hint) = match caller.identity() {
        Some(_) => (
            " --token TOKEN, with a token from `muster token create --role coordinator`",
            "; its disk can sign certificates until you run `muster coordinator rotate-ca`",
        ),
        None => ("", ""),
    };
    let new_address = address.clone();
    let call = |responder| Call::Change {
        change,
        address,
        responder,
    };
    // A group without a majority cannot change its membership, and the reply is then an error.
    let reply = driver.request(call).await?;
    let Reply::Changed(membership) = reply? else {
        return Err(Status::internal("unexpected reply to a membership change"));
    };
    let voters = membership.voters.len();
    let learners = membership.learners.len();
    let new_id = membership.learners.iter().max().map_or(0, |id| id.0);
    let message = match change {
        Change::Remove(id) => format!(
            "member {} was removed from the group, which now has {voters} voters{rotation_hint}",
            id.0
        ),
        _ => format!(
            "member {new_id} was added to the group and will vote once it has caught up \
             ({voters} voters, {learners} learners); start it: muster coordinator --id \
             {new_id} --listen {new_address} --data FOLDER --join ADDRESS-OF-A-MEMBER{token_hint}"
        ),
    };
    Ok(v1::ChangeGroupReply { message })
}

/// Transfers leadership to another member, and waits until this coordinator has stepped down.
async fn transfer_leadership(driver: &Handle, to: u64) -> Result<v1::TransferReply, Status> {
    let leadership = driver.leadership().borrow().clone();
    leadership.require_leader()?;
    let to = (to != 0).then_some(ReplicaId(to));
    if let Some(to) = to {
        let status = driver.read_local(|coordinator, _| coordinator.status());
        check_transfer_target(to, &status.await?).map_err(Status::failed_precondition)?;
    }
    driver.call(Call::Transfer(to)).await?;
    let leadership_lost =
        tokio::time::timeout(TRANSFER_TIMEOUT, driver.leadership_lost(leadership.epoch)).await;
    if leadership_lost.is_err() {
        let subject = to.map_or_else(
            || "no other member became".to_owned(),
            |id| format!("member {} did not become", id.0),
        );
        return Err(Status::failed_precondition(format!(
            "{subject} the leader within {} ms; check with `muster coordinator status` that the \
             member is running and has caught up",
            TRANSFER_TIMEOUT.as_millis()
        )));
    }
    let leader = driver.read_local(|coordinator, _| coordinator.leader());
    let leader = leader.await?.map_or_else(
        || "another member".to_owned(),
        |id| format!("member {}", id.0),
    );
    Ok(v1::TransferReply {
        message: format!("{leader} is now the leader"),
    })
}

/// Checks that member `to` can take over from this leader.
fn check_transfer_target(to: ReplicaId, leader: &ReplicaStatus) -> Result<(), String> {
    let id = to.0;
    if leader.leader == Some(to) {
        return Err(format!("member {id} is already the leader"));
    }
    if leader.membership.learners.contains(&to) {
        return Err(format!(
            "member {id} is not a voter yet and cannot become the leader until it has caught up"
        ));
    }
    if !leader.membership.voters.contains(&to) {
        let voters = leader.membership.voters.iter();
        let voters: Vec<String> = voters.map(|voter| voter.0.to_string()).collect();
        return Err(format!(
            "member {id} does not belong to the group; its voters are {}",
            voters.join(", ")
        ));
    }
    Ok(())
}
