//! Calls to the leader's `Files` service. Each has a connection of its own, so that a large file
//! delays nothing else.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_proto::address;
use muster_proto::leader::{LeaderResolver, Retry};
use muster_proto::v1::files_client::FilesClient;
use muster_security::{Channel, Connector, status};
use tonic::{Code, Status};

use crate::members::Members;

const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) type Client = FilesClient<Channel>;

#[derive(Debug)]
pub(super) struct Leader {
    resolver: Mutex<LeaderResolver>,
    members: Arc<Members>,
    connector: Connector,
}

impl Leader {
    pub(super) fn new(
        resolver: LeaderResolver,
        members: Arc<Members>,
        connector: Connector,
    ) -> Self {
        let resolver = Mutex::new(resolver);
        Self {
            resolver,
            members,
            connector,
        }
    }

    fn resolver(&self) -> MutexGuard<'_, LeaderResolver> {
        self.resolver.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a call that carries no file. It is repeated for `patience` while no leader responds.
    pub(super) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        patience: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Status> {
        self.repeat(patience, false, call).await
    }

    /// Like [`Self::call`], but tolerates the slow keepalive replies of a saturated link.
    pub(super) async fn transfer<T, F: Future<Output = Result<T, Status>>>(
        &self,
        patience: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Status> {
        self.repeat(patience, true, call).await
    }

    async fn repeat<T, F: Future<Output = Result<T, Status>>>(
        &self,
        patience: Duration,
        is_transfer: bool,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Status> {
        let start = Instant::now();
        let mut resolver = self.resolver().clone();
        loop {
            resolver.set_addresses(self.members.verified());
            let endpoint = if is_transfer {
                address::endpoint(resolver.current())
            } else {
                resolver.endpoint()
            };
            let endpoint = endpoint.map_err(Status::unavailable)?;
            let client = FilesClient::new(self.connector.connect_lazy(&endpoint));
            let status = match call(client).await {
                Err(status) if is_transient(&status) => status,
                result => {
                    resolver.record_success();
                    *self.resolver() = resolver;
                    return result;
                }
            };
            if resolver.record_error(&status) == Retry::AfterDelay {
                if start.elapsed() >= patience {
                    *self.resolver() = resolver;
                    return Err(status);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Whether a retry may succeed. Another task renews a stale certificate.
fn is_transient(error: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    status::is_stale(error)
        || [Unavailable, Unknown, Cancelled, DeadlineExceeded, Internal].contains(&error.code())
}
