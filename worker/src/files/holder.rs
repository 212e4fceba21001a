//! The stream on which the worker lists its files to the leader, and receives orders to fetch, send
//! and remove them.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_filestore::{chunks, on_thread, peer};
use muster_proto::v1;
use prost::Message as _;
use tokio::io::AsyncRead;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use v1::holder_order::Order;
use v1::holder_report::Report;

use super::leader::Client;
use super::transfers::Transfers;
use super::{job_files, outputs, peers, stored_outputs};
use crate::child::LaunchOptions;
use crate::host::{self, HostOptions};
use crate::task;

/// The bounds of the delay before the stream is opened again.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The time for which a rank waits for the leader's first plan.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a worker that is shutting down waits for a leader.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for which a worker tries to tell the leader that it has stored a job's outputs.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of ordered copies that are fetched at once.
const MAX_FETCHES: usize = 2;

type ReportSender = mpsc::UnboundedSender<Report>;

/// The state that the stream shares with the worker's other tasks. Plans outlast a stream, so that
/// checkpoints are stored while there is no leader.
#[derive(Debug)]
pub(super) struct Status(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    reports: Option<ReportSender>,
    probes: BTreeMap<String, v1::FolderProbe>,
    plans: BTreeMap<String, v1::CheckpointPlan>,
    trusts_folders: bool,
    is_leaving: bool,
    is_released: bool,
}

impl State {
    fn report(&self, report: Report) {
        // The next stream repeats the report.
        if let Some(reports) = &self.reports {
            let _ = reports.send(report);
        }
    }
}

impl Status {
    pub(super) fn new(trusts_folders: bool) -> Self {
        Self(watch::Sender::new(State {
            trusts_folders,
            ..State::default()
        }))
    }

    pub(super) fn is_connected(&self) -> bool {
        self.0.borrow().reports.is_some()
    }

    pub(super) fn plan(&self, job: &str) -> Option<v1::CheckpointPlan> {
        self.0.borrow().plans.get(job).cloned()
    }

    /// Reports a rank's checkpoint folder, and returns the leader's assessment of it.
    pub(super) async fn sharing(&self, probe: v1::FolderProbe, waits: bool) -> v1::FolderSharing {
        if self.0.borrow().trusts_folders {
            return v1::FolderSharing::Shared;
        }
        self.0.send_modify(|state| {
            if state.probes.get(&probe.job) != Some(&probe) {
                state.plans.remove(&probe.job);
                state.probes.insert(probe.job.clone(), probe.clone());
                state.report(Report::Probe(probe.clone()));
            }
        });
        let sharing = |state: &State| {
            let plan = state.plans.get(&probe.job)?;
            (plan.probe_id == probe.id).then(|| plan.sharing())
        };
        let mut state = self.0.subscribe();
        let planned = state.wait_for(|state| !waits || sharing(state).is_some());
        drop(tokio::time::timeout(PLAN_TIMEOUT, planned).await);
        sharing(&self.0.borrow()).unwrap_or_default()
    }

    /// Announces the shutdown, and waits until no copy is left to make. Returns `false` if there is
    /// no leader. With `has_outputs`, which have no second copy yet, the caller limits that wait.
    pub(super) async fn leave(&self, has_outputs: bool) -> bool {
        self.0.send_modify(|state| {
            state.is_leaving = true;
            state.report(Report::Leaving(v1::FileDone {}));
        });
        let mut state = self.0.subscribe();
        loop {
            let connected = state.wait_for(|state| state.reports.is_some() || state.is_released);
            if tokio::time::timeout(RECONNECT_TIMEOUT, connected)
                .await
                .is_err()
                && !has_outputs
            {
                return false;
            }
            let ended = state.wait_for(|state| state.reports.is_none() || state.is_released);
            if ended.await.is_ok_and(|state| state.is_released) {
                return true;
            }
        }
    }
}

/// Keeps the stream open and serves other workers, until the future is dropped.
pub(super) async fn run(
    transfers: &Arc<Transfers>,
    status: &Status,
    launch: &LaunchOptions,
    host_options: &HostOptions,
) {
    let mut host = launch.host;
    loop {
        let serving = async {
            let listener = muster_collective::ports::listen(host)?;
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            let secret = muster_security::random().map_err(io::Error::other)?;
            let hello = v1::HolderHello {
                worker: transfers.worker.clone(),
                address: listener.local_addr()?.to_string(),
                secret: Vec::from(secret),
                // The coordinators of 0.6.0 read these four.
                handles_job_files: true,
                machine: peer::machine_id(),
                stores_outputs: true,
                lists_outputs: true,
                lists_work_folders: true,
                folders: Vec::new(),
            };
            tokio::select! {
                () = peers::serve(&listener, &transfers.store, &transfers.outgoing, secret) => {}
                () = reconnect(transfers, status, launch, &hello, host) => {}
            }
            io::Result::Ok(())
        };
        if let Err(error) = serving.await {
            tracing::warn!("cannot serve files at {host}: {error}");
            tokio::time::sleep(MAX_BACKOFF).await;
        }
        host = host::current(host_options).await.unwrap_or(host);
    }
}

/// Opens the stream whenever it has closed. Returns once `host` is no longer this machine's.
async fn reconnect(
    transfers: &Arc<Transfers>,
    status: &Status,
    launch: &LaunchOptions,
    hello: &v1::HolderHello,
    host: IpAddr,
) {
    let mut backoff = MIN_BACKOFF;
    while host::is_local(host) {
        let result = hold(transfers, status, launch, hello).await;
        status.0.send_modify(|state| state.reports = None);
        backoff = result.map_or((backoff * 2).min(MAX_BACKOFF), |()| MIN_BACKOFF);
        tokio::time::sleep(backoff).await;
    }
}

/// Runs one stream. Returns an error if it could not be opened.
async fn hold(
    transfers: &Arc<Transfers>,
    status: &Status,
    launch: &LaunchOptions,
    hello: &v1::HolderHello,
) -> Result<(), tonic::Status> {
    let open = |mut client: Client| async move {
        let (reports, receiver) = mpsc::unbounded_channel();
        let hello = Report::Hello(v1::HolderHello {
            folders: transfers.store.listings(),
            ..hello.clone()
        });
        let stream = tokio_stream::once(hello).chain(UnboundedReceiverStream::new(receiver));
        let stream = stream.map(|it| v1::HolderReport { report: Some(it) });
        Ok((reports, client.hold(stream).await?.into_inner()))
    };
    let (reports, mut orders) = transfers.leader.call(MAX_BACKOFF, open).await?;
    status.0.send_modify(|state| {
        state.reports = Some(reports.clone());
        let probes = state.probes.values().map(|probe| {
            let plan = state.plans.get(&probe.job);
            Report::Probe(v1::FolderProbe {
                was_private: plan.is_some_and(|it| it.sharing() == v1::FolderSharing::Private),
                ..probe.clone()
            })
        });
        let leaving = state.is_leaving.then_some(Report::Leaving(v1::FileDone {}));
        probes.chain(leaving).for_each(|it| state.report(it));
    });
    // These tasks end with the stream, because the next leader gives its own orders.
    let mut tasks = JoinSet::new();
    let fetches = Arc::new(Semaphore::new(MAX_FETCHES));
    loop {
        let order = tokio::select! {
            listings = transfers.store.changes() => {
                listings.into_iter().for_each(|it| drop(reports.send(Report::Listing(it))));
                continue;
            }
            Some(_) = tasks.join_next() => continue,
            order = orders.message() => match order {
                Ok(Some(v1::HolderOrder { order })) => order,
                _ => return Ok(()),
            },
        };
        let transfers = Arc::clone(transfers);
        match order {
            Some(Order::Fetch(order)) => {
                tasks.spawn(task::boxed(fetch(
                    transfers,
                    order,
                    Arc::clone(&fetches),
                    reports.clone(),
                )));
            }
            Some(Order::Send(order)) => {
                tasks.spawn(task::boxed(send(transfers, order, launch.clone())));
            }
            Some(Order::JobFiles(order)) => {
                let report = job_files::run(order, transfers.store.clone(), launch.clone());
                let reports = reports.clone();
                tasks.spawn(task::boxed(async move {
                    drop(reports.send(Report::JobFiles(report.await)));
                }));
            }
            Some(Order::Remove(key)) => {
                if let Err(error) = on_thread(move || transfers.store.remove(&key)).await {
                    tracing::warn!("cannot remove a retired checkpoint file: {error}");
                }
            }
            // The files that the next orders remove must not go before this record is durable.
            Some(Order::StoreRecord(v1::StoreRecord { key, content })) => {
                let key = key.unwrap_or_default();
                let bytes = content.len() as u64;
                let stored = on_thread(move || transfers.store.receive(&key, &content[..], bytes));
                if let Err(error) = stored.await {
                    tracing::warn!("cannot store the record of a checkpoint: {error}");
                }
            }
            Some(Order::Plan(plan)) => status.0.send_modify(|state| {
                state.plans.insert(plan.job.clone(), plan);
            }),
            Some(Order::ForgetJob(job)) => status.0.send_modify(|state| {
                state.probes.remove(&job);
                state.plans.remove(&job);
            }),
            Some(Order::Released(_)) => status.0.send_modify(|state| state.is_released = true),
            None => {}
        }
    }
}

async fn fetch(
    transfers: Arc<Transfers>,
    order: v1::FetchFile,
    fetches: Arc<Semaphore>,
    reports: ReportSender,
) {
    let _permit = fetches.acquire().await;
    let location = order.location.unwrap_or_default();
    let key = location.key.clone().unwrap_or_default();
    let reservation = peers::reserve(&transfers.store, &key, order.bytes);
    let is_refused = reservation.is_err();
    let fetched = match reservation {
        Ok(_reservation) => transfers.fetch(&order.job, &location).await,
        Err(error) => Err(error),
    };
    let _ = reports.send(match fetched {
        Ok(_) => Report::Listing(transfers.store.listing(&key.folder)),
        Err(error) => Report::FetchFailed(v1::FetchFailed {
            key: Some(key),
            reason: error.to_string(),
            is_refused,
        }),
    });
}

/// Sends a file, or the reason why there is none, to the leader.
async fn send(transfers: Arc<Transfers>, order: v1::SendFile, launch: LaunchOptions) {
    let transfers = &*transfers;
    let order = &order;
    let launch = &launch;
    // A user's download does not make the worker's files safe.
    let _outgoing =
        (order.store.is_some() || order.key.is_some()).then(|| transfers.outgoing.token());
    // The outputs are stored once, even if the reply has to be sent again.
    let mut reply = None;
    let mut patience = Duration::ZERO;
    if let Some(store) = &order.store {
        let stored = Box::pin(stored_outputs::store(transfers, order, store, launch)).await;
        reply = Some(stored.encode_to_vec());
        patience = REPLY_TIMEOUT;
    }
    let reply = reply.as_deref();
    let relay = |mut client: Client| async move {
        let header = v1::FileChunk {
            transfer: order.transfer.clone(),
            ..v1::FileChunk::default()
        };
        match open(transfers, order, launch, reply).await {
            Ok(source) => client.relay(chunks::send(Some(header), source)).await,
            Err(error) => {
                let failure = v1::FileChunk {
                    error: error.to_string(),
                    ..v1::FileChunk::default()
                };
                client.relay(tokio_stream::iter([header, failure])).await
            }
        }
    };
    if let Err(status) = transfers.leader.transfer(patience, relay).await {
        tracing::debug!("cannot send a file to the leader: {}", status.message());
    }
}

async fn open(
    transfers: &Transfers,
    order: &v1::SendFile,
    launch: &LaunchOptions,
    reply: Option<&[u8]>,
) -> io::Result<Box<dyn AsyncRead + Send + Unpin>> {
    if let Some(reply) = reply {
        return Ok(Box::new(io::Cursor::new(reply.to_vec())));
    }
    if order.lists_work_folders {
        let unstored = transfers.unstored.clone();
        let names = on_thread(move || unstored.names()).await?;
        let list = v1::UnstoredWorkFolders { names };
        return Ok(Box::new(io::Cursor::new(list.encode_to_vec())));
    }
    let Some(key) = &order.key else {
        return Ok(Box::new(outputs::open(order, launch).await?));
    };
    let (file, _) = transfers.read(key).await?.ok_or(io::ErrorKind::NotFound)?;
    Ok(Box::new(tokio::fs::File::from_std(file)))
}
