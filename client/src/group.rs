//! What the members of a group of coordinators say of it, each for itself.

use std::time::Duration;

use muster_proto::v1;

use crate::client::{Client, Options};
use crate::error::Error;

/// How long one member may take to answer.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// A group, with the answers of its members.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// All members, each with what it says of itself; `None` where it does not answer.
    pub members: Vec<(v1::MemberView, Option<v1::GroupReply>)>,
    /// The answer of the member that leads, if it came.
    pub leader: Option<v1::GroupReply>,
    /// The answer of the member that was called first.
    first_answer: v1::GroupReply,
}

impl GroupStatus {
    /// Asks a coordinator for its group, and then all members at once, so that dead ones cost one timeout
    /// together.
    ///
    /// # Errors
    /// When no coordinator answers.
    pub async fn ask(client: &Client) -> Result<Self, Error> {
        let first_answer = client.group().await?;
        let calls = first_answer.members.iter().map(|member| {
            let address = member.address.clone();
            (member.clone(), tokio::spawn(ask_member(address)))
        });
        let calls: Vec<_> = calls.collect();
        let mut members = Vec::new();
        for (member, answer) in calls {
            let answer = answer.await.unwrap_or_default();
            let answer = own_answer(member.id, &first_answer, answer);
            members.push((member, answer));
        }
        // A member that was cut off may still take itself for the leader: the newest term decides.
        let answers = members.iter().filter_map(|(_, answer)| answer.as_ref());
        let leads = answers.filter(|answer| answer.role == "leader");
        let leader = leads.max_by_key(|answer| answer.term).cloned();
        Ok(Self {
            members,
            leader,
            first_answer,
        })
    }

    /// Whether a member leads and all answer.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.leader.is_some() && self.members.iter().all(|(_, answer)| answer.is_some())
    }

    /// The id of the group, in hex.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        hex::encode(&self.first_answer.cluster_id)
    }

    /// The leader's answer, or else the first one.
    #[must_use]
    pub fn best_answer(&self) -> &v1::GroupReply {
        self.leader.as_ref().unwrap_or(&self.first_answer)
    }

    /// The member that is said to lead, whether it answers or not.
    #[must_use]
    pub fn leader_id(&self) -> Option<u64> {
        Some(self.best_answer().leader).filter(|leader| *leader != 0)
    }

    /// A member as the leader sees it, who knows of others what they cannot say themselves.
    #[must_use]
    pub fn seen_by_leader(&self, id: u64) -> Option<&v1::MemberView> {
        let members = &self.leader.as_ref()?.members;
        members.iter().find(|member| member.id == id)
    }

    /// How many entries a member with this answer is behind the leader's commit.
    #[must_use]
    pub fn lag(&self, id: u64, answer: Option<&v1::GroupReply>) -> Option<u64> {
        let matched = self.seen_by_leader(id).and_then(|member| member.matched);
        let has = matched.or_else(|| answer.map(|answer| answer.committed))?;
        Some(self.best_answer().committed.saturating_sub(has))
    }
}

/// The answer of the member at this address, if it comes soon.
pub async fn ask_member(address: String) -> Option<v1::GroupReply> {
    let options = Options {
        timeout: MEMBER_TIMEOUT,
        ..Options::default()
    };
    Client::new(vec![address], options).ok()?.group().await.ok()
}

/// A member's answer about itself: `answer` came from the address that the group has for it,
/// `first_answer` from the member that was called first. That one's own answer counts whatever its
/// address in the group, which may be 0.0.0.0, where each machine finds itself.
fn own_answer(
    id: u64,
    first_answer: &v1::GroupReply,
    answer: Option<v1::GroupReply>,
) -> Option<v1::GroupReply> {
    if id == first_answer.id {
        return Some(first_answer.clone());
    }
    answer.filter(|answer| answer.id == id && answer.cluster_id == first_answer.cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_asked_answers_and_nobody_answers_for_another() {
        let reply = |cluster: u8, id| v1::GroupReply {
            cluster_id: vec![cluster],
            id,
            ..v1::GroupReply::default()
        };
        let asked = reply(1, 1);
        // The first member listens at 0.0.0.0, where a caller finds nobody, or a coordinator of its
        // own machine.
        for answer in [None, Some(reply(2, 1))] {
            assert_eq!(own_answer(1, &asked, answer), Some(asked.clone()));
        }
        let second = Some(reply(1, 2));
        assert_eq!(own_answer(2, &asked, second.clone()), second);
        for stranger in [reply(2, 2), reply(1, 1)] {
            assert_eq!(own_answer(2, &asked, Some(stranger)), None);
        }
    }
}
