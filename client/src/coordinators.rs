//! Retries and failover. Each call goes to the presumed leader, and is retried on other
//! coordinators until one responds or the timeout expires. [`LeaderResolver`] chooses the next address.

use std::net::{IpAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_proto::leader::{self, LeaderResolver, Retry};
use muster_proto::v1::access_client::AccessClient;
use muster_proto::v1::clients_client::ClientsClient;
use muster_proto::v1::files_client::FilesClient;
use muster_proto::v1::operators_client::OperatorsClient;
use muster_proto::{address, v1};
use muster_security::{Channel, Connector, Mismatch, status};
use tonic::{Code, Status};

use crate::error::Error;

/// The delay between attempts.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The maximum number of times that one call renews its certificate.
const MAX_RENEWALS: u32 = 4;

/// Lazily opened connections to the coordinators. Clones share the connection and the presumed
/// leader.
#[derive(Clone, Debug)]
pub(crate) struct Coordinators {
    /// The connection to the coordinator that last responded.
    connection: Arc<Mutex<Connection>>,
    timeout: Duration,
    /// A hint appended to the error message if no coordinator responds.
    hint: String,
}

/// The leader resolver, and a connection to one coordinator.
#[derive(Clone, Debug)]
struct Connection {
    resolver: LeaderResolver,
    connector: Connector,
    /// Whether one of the user's logins may belong to the cluster, under another address.
    seeks_login: bool,
    /// The most recent channel and its address.
    open: Option<(String, Channel)>,
}

impl Connection {
    /// Returns a channel to the address that the resolver currently selects.
    fn channel(&mut self) -> Result<Channel, Status> {
        let address = self.resolver.current();
        if let Some((_, channel)) = self
            .open
            .as_ref()
            .filter(|(open_address, _)| open_address == address)
        {
            return Ok(channel.clone());
        }
        let endpoint = self.resolver.endpoint().map_err(Status::unavailable)?;
        let channel = self.connector.connect_lazy(&endpoint);
        self.open = Some((address.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// Like [`Self::channel`], but first looks for the cluster's login if that is still to be done.
    /// A secure coordinator names its CA when it refuses an empty plaintext call, so nothing else
    /// is sent in plaintext.
    async fn channel_with_login(&mut self) -> Result<Channel, Status> {
        if self.seeks_login {
            let mut client = AccessClient::new(self.channel()?);
            match client.who_am_i(v1::WhoAmIRequest {}).await {
                Err(status) if is_retryable(&status) => return Err(status),
                Err(refusal) => {
                    if let Some(connector) = Connector::stored_login_for(&refusal) {
                        self.connector = connector;
                        self.open = None;
                    }
                }
                Ok(_) => {}
            }
            self.seeks_login = false;
        }
        self.channel()
    }

    async fn renew_certificate(&mut self) -> Result<(), Status> {
        self.connector.renew(self.resolver.current()).await?;
        self.open = None;
        Ok(())
    }
}

/// Returns a client for the `Clients` service.
fn clients(channel: Channel) -> ClientsClient<Channel> {
    ClientsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

impl Coordinators {
    pub(crate) fn new(
        addresses: Vec<String>,
        connector: Connector,
        timeout: Duration,
        hint: String,
    ) -> Result<Self, Error> {
        let resolver = LeaderResolver::new(addresses).map_err(Error::BadAddress)?;
        Ok(Self {
            connection: Arc::new(Mutex::new(Connection {
                resolver,
                connector,
                seeks_login: false,
                open: None,
            })),
            timeout,
            hint,
        })
    }

    fn connection(&self) -> MutexGuard<'_, Connection> {
        self.connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the first call look for a stored login by the cluster's CA.
    pub(crate) fn seek_login(&self) {
        self.connection().seeks_login = true;
    }

    pub(crate) fn connector(&self) -> Connector {
        self.connection().connector.clone()
    }

    /// Whether the coordinator that last responded runs on this machine.
    pub(crate) async fn is_on_this_machine(&self) -> bool {
        let address = self.connection().resolver.current().to_owned();
        let resolved = tokio::net::lookup_host(address).await;
        resolved.is_ok_and(|mut resolved| resolved.all(|address| is_local(address.ip())))
    }

    /// Calls the `Clients` service, retrying until it responds or the timeout expires.
    pub(crate) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn(ClientsClient<Channel>) -> F,
    ) -> Result<T, Error> {
        self.call_with_retries(|channel| call(clients(channel)))
            .await
    }

    /// Calls the `Operators` service, with the same retries.
    pub(crate) async fn call_operators<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn(OperatorsClient<Channel>) -> F,
    ) -> Result<T, Error> {
        self.call_with_retries(|channel| call(OperatorsClient::new(channel)))
            .await
    }

    /// Calls the `Access` service, with the same retries.
    pub(crate) async fn call_access<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn(AccessClient<Channel>) -> F,
    ) -> Result<T, Error> {
        let access =
            |channel| AccessClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        self.call_with_retries(|channel| call(access(channel)))
            .await
    }

    /// Calls the `Files` service, with the same retries.
    pub(crate) async fn call_files<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn(FilesClient<Channel>) -> F,
    ) -> Result<T, Error> {
        self.call_with_retries(|channel| call(FilesClient::new(channel)))
            .await
    }

    /// Returns a client of the coordinator that last responded, for a transfer of any duration.
    pub(crate) fn transfer_client(&self) -> Result<FilesClient<Channel>, Error> {
        Ok(FilesClient::new(self.dedicated_channel()?))
    }

    /// Returns a new connection to the coordinator that last responded.
    pub(crate) fn dedicated_channel(&self) -> Result<Channel, Error> {
        let connection = self.connection();
        let endpoint = address::endpoint(connection.resolver.current());
        let endpoint = endpoint.map_err(Error::BadAddress)?;
        Ok(connection.connector.connect_lazy(&endpoint))
    }

    async fn call_with_retries<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, Error> {
        let start = Instant::now();
        let mut connection = self.connection().clone();
        let mut longest_attempt = leader::ATTEMPT_TIMEOUT;
        let mut reasons = Vec::new();
        let mut renewals = 0..MAX_RENEWALS;
        loop {
            let remaining = self.timeout.saturating_sub(start.elapsed());
            let attempt_timeout = if connection.resolver.has_fallback() {
                remaining.min(longest_attempt)
            } else {
                remaining
            };
            let address = connection.resolver.current().to_owned();
            let response = async { call(Box::pin(connection.channel_with_login()).await?).await };
            let mut was_timeout_shortened = false;
            let mut status = match tokio::time::timeout(attempt_timeout, response).await {
                Ok(Ok(response)) => {
                    connection.resolver.record_success();
                    *self.connection() = connection;
                    return Ok(response);
                }
                Ok(Err(status)) => status,
                Err(_) => {
                    // The coordinator may just be slow.
                    longest_attempt *= 2;
                    was_timeout_shortened = attempt_timeout < leader::ATTEMPT_TIMEOUT;
                    Status::unavailable("request timed out")
                }
            };
            if status::is_stale(&status) && renewals.next().is_some() {
                match Box::pin(connection.renew_certificate()).await {
                    Ok(()) => continue,
                    Err(failure) => status = failure,
                }
            }
            if let Some(mismatch) = Mismatch::find(&status)
                && !connection.resolver.has_fallback()
            {
                return Err(Error::Refused {
                    code: Code::Unauthenticated,
                    reason: format!("cannot trust the coordinator at {address}: {mismatch}"),
                });
            }
            if !is_retryable(&status) {
                return Err(Error::Refused {
                    code: status.code(),
                    reason: rejection_message(&address, &status),
                });
            }
            // An earlier failure is more informative than an attempt that the deadline cut short.
            let has_reason = reasons.iter().any(|(other, _)| *other == address);
            if !(was_timeout_shortened && has_reason) {
                reasons.retain(|(other, _)| *other != address);
                reasons.push((address, root_cause(&status)));
            }
            let delay = match connection.resolver.record_error(&status) {
                Retry::Immediately => Duration::ZERO,
                Retry::AfterDelay => RETRY_DELAY,
            };
            if start.elapsed() + delay >= self.timeout {
                return Err(Error::NoAnswer {
                    timeout: self.timeout,
                    attempts: reasons,
                    advice: self.hint.clone(),
                });
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns the error message for a rejection by the coordinator that last responded.
    pub(crate) fn rejection_message(&self, status: &Status) -> String {
        rejection_message(self.connection().resolver.current(), status)
    }

    /// Records that a stream from the current coordinator broke with this status, so that the
    /// resolver can choose the address for the next call.
    pub(crate) fn record_stream_error(&self, status: &Status) {
        // The caller always waits, so the suggested delay is ignored.
        let _ = self.connection().resolver.record_error(status);
    }
}

/// Whether a retry may succeed. A broken connection appears as `Unknown` or `Cancelled`.
pub(crate) fn is_retryable(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Internal
    )
}

/// Returns the message for a non-retryable error. An unknown call has no message of its own.
fn rejection_message(address: &str, status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => format!(
            "the coordinator at {address} is an older build that does not support this \
             request: use the same build of muster as the coordinator, or restart it with \
             this one"
        ),
        _ => status.message().to_owned(),
    }
}

/// Returns the message of a status. For connection failures, returns the innermost error, which is
/// the only one that explains the failure.
pub(crate) fn root_cause(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    causes
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Whether an address belongs to this machine. Only local addresses can be bound.
fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_machine_are_local() {
        assert!(is_local("127.0.0.1".parse().unwrap()));
        // TEST-NET-1 (RFC 5737) is not assigned to any host.
        assert!(!is_local("192.0.2.1".parse().unwrap()));
    }
}
