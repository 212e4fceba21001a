//! The status of the coordinators' Raft group, collected from each member.

use std::time::Duration;

use muster_proto::v1;
use muster_security::Connector;

use crate::client::{Client, Options};
use crate::error::Error;

/// The timeout for each member's response.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The members of the coordinators' Raft group and their responses.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// All members, each with its own status, or `None` if it did not respond.
    pub members: Vec<(v1::MemberView, Option<v1::GroupReply>)>,
    /// The leader's response, or `None` if no leader responded.
    pub leader: Option<v1::GroupReply>,
    /// The response of the member that was called first.
    first_reply: v1::GroupReply,
}

impl GroupStatus {
    /// Fetches the member list from one coordinator, then queries all members concurrently, so that
    /// dead members cost only one timeout in total.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds.
    pub async fn ask(client: &Client) -> Result<Self, Error> {
        let first_reply = client.group().await?;
        let calls = first_reply.members.iter().map(|member| {
            let address = member.address.clone();
            (
                member.clone(),
                tokio::spawn(ask_member_with(client.connector(), address)),
            )
        });
        let calls: Vec<_> = calls.collect();
        let mut members = Vec::new();
        for (member, reply) in calls {
            let reply = reply.await.unwrap_or_default();
            let reply = member_reply(member.id, &first_reply, reply);
            members.push((member, reply));
        }
        // A partitioned member may still believe that it is the leader, so the highest term wins.
        let replies = members.iter().filter_map(|(_, reply)| reply.as_ref());
        let leaders = replies.filter(|reply| reply.role == "leader");
        let leader = leaders.max_by_key(|reply| reply.term).cloned();
        Ok(Self {
            members,
            leader,
            first_reply,
        })
    }

    /// Whether there is a leader, all members respond, and no worker is cut off from the leader.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.leader.is_some()
            && self.members.iter().all(|(_, reply)| reply.is_some())
            && self.stranded_workers().is_empty()
    }

    /// Returns the workers that reach other members, but not the leader.
    #[must_use]
    pub fn stranded_workers(&self) -> &[String] {
        &self.best_answer().stranded_workers
    }

    /// Returns the cluster id, in hex.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        hex::encode(&self.first_reply.cluster_id)
    }

    /// Returns the leader's response if there is one, and otherwise the first response.
    #[must_use]
    pub fn best_answer(&self) -> &v1::GroupReply {
        self.leader.as_ref().unwrap_or(&self.first_reply)
    }

    /// Returns the id of the reported leader, whether or not it responded.
    #[must_use]
    pub fn leader_id(&self) -> Option<u64> {
        Some(self.best_answer().leader).filter(|leader| *leader != 0)
    }

    /// Returns the leader's view of a member, which includes state that only the leader tracks.
    #[must_use]
    pub fn seen_by_leader(&self, id: u64) -> Option<&v1::MemberView> {
        let members = &self.leader.as_ref()?.members;
        members.iter().find(|member| member.id == id)
    }

    /// Returns the number of committed entries by which a member lags the leader.
    #[must_use]
    pub fn lag(&self, id: u64, reply: Option<&v1::GroupReply>) -> Option<u64> {
        let matched = self.seen_by_leader(id).and_then(|member| member.matched);
        let replicated = matched.or_else(|| reply.map(|reply| reply.committed))?;
        Some(self.best_answer().committed.saturating_sub(replicated))
    }
}

/// Queries the member at this address. Returns `None` if it does not respond promptly.
pub async fn ask_member(address: String) -> Option<v1::GroupReply> {
    let client = Client::new(vec![address], member_options());
    client.ok()?.group().await.ok()
}

/// Like [`ask_member`], but identifies itself with `connector` instead of a stored login.
pub async fn ask_member_with(connector: Connector, address: String) -> Option<v1::GroupReply> {
    let client = Client::with_connector(vec![address], member_options(), connector);
    client.ok()?.group().await.ok()
}

fn member_options() -> Options {
    Options {
        timeout: MEMBER_TIMEOUT,
        ..Options::default()
    }
}

/// Returns the status that member `id` reported about itself. `reply` came from the member's
/// registered address, and `first_reply` from the member that was called first.
///
/// If `id` is the member that was called first, `reply` is ignored. That member's registered
/// address may be 0.0.0.0, which would reach the caller's own machine.
fn member_reply(
    id: u64,
    first_reply: &v1::GroupReply,
    reply: Option<v1::GroupReply>,
) -> Option<v1::GroupReply> {
    if id == first_reply.id {
        return Some(first_reply.clone());
    }
    // A member that has not applied the first entries yet knows only the id of its group.
    reply.filter(|reply| {
        let is_same_group = !reply.group_id.is_empty() && reply.group_id == first_reply.group_id;
        reply.id == id && (is_same_group || reply.cluster_id == first_reply.cluster_id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_status_comes_only_from_that_member() {
        let make_reply = |cluster: u8, id| v1::GroupReply {
            cluster_id: vec![cluster],
            id,
            ..v1::GroupReply::default()
        };
        let first = make_reply(1, 1);
        // The first member is registered at 0.0.0.0. A call to that address reaches either nothing
        // or an unrelated coordinator on the caller's machine.
        for reply in [None, Some(make_reply(2, 1))] {
            assert_eq!(member_reply(1, &first, reply), Some(first.clone()));
        }
        let second = Some(make_reply(1, 2));
        assert_eq!(member_reply(2, &first, second.clone()), second);
        for foreign in [make_reply(2, 2), make_reply(1, 1)] {
            assert_eq!(member_reply(2, &first, Some(foreign)), None);
        }
    }
}
