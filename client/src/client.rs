//! The [`Client`] and its RPCs. Every call that modifies jobs or workers carries a request id, so
//! that retries are idempotent. [`coordinators`](crate::coordinators) chooses which coordinator to
//! call and how long to retry.
//!
//! A job's process groups are called worlds, and its ledger records which world ran which steps.
//! The messages in [`v1`] keep the field names of the released protocol.

mod access;
mod exec;
mod files;
mod lists;
mod log_tail;
mod queue;
mod removal;
mod submit;
mod wait;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::Duration;

use muster_proto::{leader, v1};
use muster_security::{Connector, logins};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Streaming};

use crate::coordinators::Coordinators;
use crate::error::Error;
use crate::streams::{Events, Logs};

pub use exec::{ExecCall, ExecOutputs};
pub use files::Upload;
pub use lists::JobPages;
pub use wait::{JobEnd, JobResults};

/// Options for a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit for retrying a call while no coordinator responds.
    pub timeout: Duration,
    /// Whether a non-leader coordinator may answer queries about jobs, workers and ledgers,
    /// possibly with stale data. Events and rank output always come from the leader.
    pub allows_stale: bool,
    /// A hint appended to the error message if no coordinator responds. May be empty.
    pub advice: String,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            allows_stale: false,
            advice: String::new(),
        }
    }
}

/// A client for a cluster's coordinators. Clones share the connection. A call that gets no response
/// is retried, with failover to other coordinators. Despite retries, a call takes effect at most
/// once. The exceptions are [`Client::change_group`] and [`Client::transfer_leadership`]. See
/// [`Error`] for the ways in which calls can fail.
#[derive(Clone, Debug)]
pub struct Client {
    coordinators: Coordinators,
    allows_stale: bool,
}

impl Client {
    /// Creates a client for the coordinators at these addresses, such as `10.0.0.1:4600`. One
    /// reachable member of the coordinators' Raft group is enough to find the leader. Connections
    /// are opened lazily. If `muster login` has stored a login for the cluster, the client uses it.
    ///
    /// # Errors
    /// Returns an error if the list is empty, an address is invalid, or `MUSTER_LOGIN` names a file
    /// that cannot be used.
    pub fn new(coordinators: Vec<String>, options: Options) -> Result<Self, Error> {
        let login = logins::find(&coordinators).map_err(|error| Error::Refused {
            code: Code::Unauthenticated,
            reason: error.to_string(),
        })?;
        let seeks_login = login.is_none() && logins::all().is_ok_and(|logins| !logins.is_empty());
        let connector = login.map(Connector::with_login).unwrap_or_default();
        let client = Self::with_connector(coordinators, options, connector)?;
        if seeks_login {
            client.coordinators.seek_login();
        }
        Ok(client)
    }

    /// Like [`Client::new`], but identifies itself with `connector` instead of a stored login.
    ///
    /// # Errors
    /// Returns an error if the list is empty or an address is invalid.
    pub fn with_connector(
        coordinators: Vec<String>,
        options: Options,
        connector: Connector,
    ) -> Result<Self, Error> {
        let Options {
            timeout,
            allows_stale,
            advice,
        } = options;
        Ok(Self {
            coordinators: Coordinators::new(coordinators, connector, timeout, advice)?,
            allows_stale,
        })
    }

    /// Returns the way in which this client connects, for use with other coordinators of the
    /// cluster.
    #[must_use]
    pub fn connector(&self) -> Connector {
        self.coordinators.connector()
    }

    /// Whether the coordinator that last responded runs on this machine.
    pub async fn is_on_this_machine(&self) -> bool {
        self.coordinators.is_on_this_machine().await
    }

    /// Builds a read-only request, which a follower may serve if stale reads are allowed.
    fn read_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.allows_stale {
            let flag = MetadataValue::from_static("1");
            request.metadata_mut().insert(leader::ALLOW_STALE_KEY, flag);
        }
        request
    }

    /// Stops a job at the next step boundary, after saving a checkpoint.
    pub async fn stop(&self, job: &str, reason: v1::StopReason) -> Result<v1::StopReply, Error> {
        let stop = v1::Stop {
            job: job.to_owned(),
            why: reason.into(),
        };
        let request = v1::StopRequest {
            request_id: random_id()?,
            stop: Some(stop),
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.stop_job(request).await?.into_inner()) }
            })
            .await
    }

    /// Sets a job's maximum number of ranks.
    pub async fn scale(&self, job: &str, max: u32) -> Result<v1::ScaleReply, Error> {
        let scale = v1::Scale {
            job: job.to_owned(),
            max,
        };
        let request = v1::ScaleRequest {
            request_id: random_id()?,
            scale: Some(scale),
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.scale_job(request).await?.into_inner()) }
            })
            .await
    }

    /// Drains a worker of ranks, or returns it to service if `should_drain` is false.
    pub async fn drain(&self, worker: &str, should_drain: bool) -> Result<v1::DrainReply, Error> {
        self.drain_with_reason(worker, should_drain, "").await
    }

    /// Like [`Client::drain`], and records a reason that the list of nodes shows.
    pub async fn drain_with_reason(
        &self,
        worker: &str,
        should_drain: bool,
        reason: &str,
    ) -> Result<v1::DrainReply, Error> {
        let drain = v1::Drain {
            reason: reason.to_owned(),
            worker: worker.to_owned(),
            drains: should_drain,
        };
        let request = v1::DrainRequest {
            request_id: random_id()?,
            drain: Some(drain),
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.drain_node(request).await?.into_inner()) }
            })
            .await
    }

    /// Rolls a job back to its last checkpoint. Use this if the machines that hold its latest state
    /// will not return.
    pub async fn abandon_state(&self, job: &str) -> Result<v1::AbandonStateReply, Error> {
        let abandon = v1::AbandonState {
            job: job.to_owned(),
        };
        let request = v1::AbandonStateRequest {
            request_id: random_id()?,
            abandon: Some(abandon),
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request.clone();
                async move { Ok(rpc.abandon_state(request).await?.into_inner()) }
            })
            .await
    }

    /// Returns a job's checkpoints and its ledger. Digests stand for the job's secrets.
    pub async fn ledger(&self, job: &str) -> Result<v1::LedgerReply, Error> {
        self.read_ledger(job, false).await
    }

    /// Like [`Self::ledger`], but the job's owner gets its secret arguments, to run it again.
    pub async fn ledger_with_arguments(&self, job: &str) -> Result<v1::LedgerReply, Error> {
        self.read_ledger(job, true).await
    }

    async fn read_ledger(
        &self,
        job: &str,
        reveals_arguments: bool,
    ) -> Result<v1::LedgerReply, Error> {
        let request = || {
            self.read_request(v1::ShowLedgerRequest {
                job: job.to_owned(),
                reveals_arguments,
            })
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request();
                async move { Ok(rpc.show_ledger(request).await?.into_inner()) }
            })
            .await
    }

    /// Returns a job with its ranks, worlds and checkpoints.
    pub async fn job(&self, job: &str) -> Result<v1::JobView, Error> {
        let request = || {
            let job = job.to_owned();
            self.read_request(v1::ShowJobRequest { job })
        };
        self.coordinators
            .call(|mut rpc| {
                let request = request();
                async move { Ok(rpc.show_job(request).await?.into_inner()) }
            })
            .await
    }

    /// Returns the status of the coordinators' Raft group, as seen by the first coordinator that
    /// responds.
    pub async fn group(&self) -> Result<v1::GroupReply, Error> {
        self.coordinators
            .call_operators(|mut rpc| async move {
                Ok(rpc.group(v1::GroupRequest {}).await?.into_inner())
            })
            .await
    }

    /// Adds or removes a member of the Raft group, and returns a message that describes the result.
    /// This call has no request id: if a response is lost, the retry may be rejected because the
    /// first attempt succeeded. Use [`Client::group`] to check the membership.
    pub async fn change_group(
        &self,
        change: v1::change_group_request::Change,
    ) -> Result<String, Error> {
        let request = v1::ChangeGroupRequest {
            change: Some(change),
        };
        let reply = self.coordinators.call_operators(|mut rpc| {
            let request = request.clone();
            async move { Ok(rpc.change_group(request).await?.into_inner()) }
        });
        Ok(reply.await?.message)
    }

    /// Transfers leadership to coordinator `to`, and returns a message that describes the result.
    /// If `to` is 0, selects the coordinator with the longest log. This call has no request id: if
    /// a response is lost, the retry may be rejected. If `to` is 0, the retry may instead transfer
    /// leadership again.
    pub async fn transfer_leadership(&self, to: u64) -> Result<String, Error> {
        let reply = self.coordinators.call_operators(|mut rpc| async move {
            Ok(rpc.transfer(v1::TransferRequest { to }).await?.into_inner())
        });
        Ok(reply.await?.message)
    }

    /// Sends a test event to every notification hook. Returns each hook's error message, which is
    /// empty on success.
    pub async fn test_hooks(&self) -> Result<BTreeMap<String, String>, Error> {
        let reply = self.coordinators.call_operators(|mut rpc| async move {
            Ok(rpc.test_hooks(v1::TestHooksRequest {}).await?.into_inner())
        });
        Ok(reply.await?.failures)
    }

    /// Streams a snapshot of the coordinators' replicated state, in chunks.
    pub async fn backup(&self) -> Result<Streaming<v1::SnapshotChunk>, Error> {
        let reply = self.coordinators.call_operators(|mut rpc| async move {
            Ok(rpc.backup(v1::BackupRequest {}).await?.into_inner())
        });
        reply.await
    }

    /// Returns all workers, and the current time on the responding coordinator.
    pub async fn nodes(&self) -> Result<v1::ListNodesReply, Error> {
        self.coordinators
            .call(|mut rpc| {
                let request = self.read_request(v1::ListNodesRequest {});
                async move { Ok(rpc.list_nodes(request).await?.into_inner()) }
            })
            .await
    }

    /// Streams the output of a job's ranks. With `follow`, a broken stream is reopened on the
    /// current leader.
    #[must_use]
    pub fn logs(&self, request: v1::LogsRequest) -> Logs {
        Logs::new(self.coordinators.clone(), request)
    }

    /// Writes stack traces of a job's processes to its log. Each line starts with `stack: `, and
    /// each rank's last line is `stack: end`.
    pub async fn dump_stacks(&self, job: &str) -> Result<v1::DumpStacksReply, Error> {
        self.coordinators
            .call(|mut rpc| {
                let job = job.to_owned();
                let request = v1::DumpStacksRequest { job };
                async move { Ok(rpc.tell_stacks(request).await?.into_inner()) }
            })
            .await
    }

    /// Fetches the metric curves of a job or a machine. [`Curves`](crate::curves::Curves) uses this
    /// for incremental updates.
    pub async fn curves(&self, request: v1::CurvesRequest) -> Result<v1::CurvesReply, Error> {
        self.coordinators
            .call(|mut rpc| {
                let request = self.read_request(request.clone());
                async move { Ok(rpc.curves(request).await?.into_inner()) }
            })
            .await
    }

    /// Streams a job's events, starting at sequence number `from`. With `follow`, a broken stream
    /// is reopened on the current leader.
    #[must_use]
    pub fn events(&self, job: &str, from: u64, follow: bool) -> Events {
        let job = job.to_owned();
        Events::new(
            self.coordinators.clone(),
            v1::EventsRequest { job, from, follow },
        )
    }
}

/// Returns 16 random bytes for use as a request id, which coordinators use to detect retries.
///
/// # Errors
/// Returns an error if `/dev/urandom` cannot be read.
pub fn random_id() -> Result<Vec<u8>, Error> {
    let mut bytes = vec![0; 16];
    let random = std::fs::File::open("/dev/urandom");
    let read = random.and_then(|mut random| random.read_exact(&mut bytes));
    read.map_err(Error::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
