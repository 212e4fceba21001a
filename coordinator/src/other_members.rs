//! Reads from the other members of the Raft group, for the data that each member keeps outside the
//! replicated log: rank output and machine samples.

use std::time::Duration;

use muster_proto::v1::clients_client::ClientsClient;
use muster_proto::{address, leader};
use muster_security::{Channel, Connector};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::driver_handle::Handle;

/// The time limit for a connection with its TLS handshake, and for the answer to a ping.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The time limit for the start of a reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A coordinator's access to the other members.
#[derive(Clone, Debug)]
pub(crate) struct OtherMembers {
    pub(crate) driver: Handle,
    pub(crate) connector: Connector,
}

/// The members to ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    All,
    /// The members that the leader has recently heard from, so that one that is down delays nothing.
    /// A follower does not know them, and asks none.
    Active,
}

impl OtherMembers {
    pub(crate) async fn addresses(&self, reach: Reach) -> Vec<String> {
        let addresses = self.driver.read_local(move |coordinator, _| {
            let peers = coordinator.status().peers;
            let is_active = |id| peers.iter().any(|peer| peer.id == id && peer.is_active);
            let members = coordinator.members().iter();
            members
                .filter(|(id, _)| *id != coordinator.options().id)
                .filter(|(id, _)| reach == Reach::All || is_active(*id))
                .map(|(_, member)| member.address.clone())
                .collect::<Vec<_>>()
        });
        // The read fails only while the coordinator shuts down.
        addresses.await.unwrap_or_default()
    }

    pub(crate) async fn connect(&self, to: &str) -> Result<ClientsClient<Channel>, Status> {
        let endpoint = address::endpoint(to).map_err(Status::unavailable)?;
        let endpoint = endpoint
            .timeout(REQUEST_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(CONNECT_TIMEOUT);
        let channel = tokio::time::timeout(CONNECT_TIMEOUT, self.connector.connect(&endpoint));
        match channel.await {
            Ok(Ok(channel)) => Ok(ClientsClient::new(channel)),
            Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
            Err(_) => Err(Status::unavailable("the connection timed out")),
        }
    }
}

/// Returns a request that a member serves from its own state, even if it is not the leader.
pub(crate) fn stale_request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let flag = MetadataValue::from_static("1");
    request.metadata_mut().insert(leader::ALLOW_STALE_KEY, flag);
    request
}
