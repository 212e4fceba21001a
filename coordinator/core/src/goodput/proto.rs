//! Converts goodput accounting (how a job's ranks spent their time) to and from the protobuf
//! messages stored in snapshots. The accounting has one timeline for each world of the job.

use muster_proto::v1;

use super::{Goodput, JobEnd, WorldTime};

impl Goodput {
    /// Converts the accounting to its snapshot message.
    pub(crate) fn to_proto(&self) -> v1::Goodput {
        let times = |times: &std::collections::BTreeMap<u64, super::RankTime>| {
            let times = times.iter();
            times.map(|(step, time)| (*step, (*time).into())).collect()
        };
        v1::Goodput {
            submitted_s: self.submitted_s,
            worlds: self.worlds.iter().map(WorldTime::to_proto).collect(),
            steps: times(&self.steps),
            checkpointed: times(&self.checkpointed),
            merges_steps: self.merges_steps,
            discarded_s: self.discarded_s,
            ended_s: self.end.map(|end| end.time_s),
            ended_cleanly: self.end.is_some_and(|end| end.is_clean),
        }
    }

    /// Restores the accounting from its snapshot message.
    pub(crate) fn from_proto(message: v1::Goodput) -> Self {
        let times = |times: std::collections::BTreeMap<u64, v1::RankTime>| {
            let times = times.into_iter();
            times.map(|(step, time)| (step, time.into())).collect()
        };
        Self {
            submitted_s: message.submitted_s,
            worlds: message
                .worlds
                .into_iter()
                .map(WorldTime::from_proto)
                .collect(),
            steps: times(message.steps),
            checkpointed: times(message.checkpointed),
            merges_steps: message.merges_steps,
            discarded_s: message.discarded_s,
            end: message.ended_s.map(|time_s| JobEnd {
                time_s,
                is_clean: message.ended_cleanly,
            }),
        }
    }
}

impl WorldTime {
    fn to_proto(&self) -> v1::WorldTime {
        v1::WorldTime {
            generation: self.generation,
            history: self.history,
            size: self.size,
            is_recovery: self.is_recovery,
            created_s: self.created_s,
            started_s: self.started_s,
            last_s: self.last_s,
            evaluated_s: self.evaluated_s,
            step: self.step,
            rendezvous_s: self.rendezvous_s,
            lost_s: self.lost_s,
            suspended_s: self.suspended_s,
        }
    }

    fn from_proto(world: v1::WorldTime) -> Self {
        Self {
            generation: world.generation,
            history: world.history,
            size: world.size,
            is_recovery: world.is_recovery,
            created_s: world.created_s,
            started_s: world.started_s,
            last_s: world.last_s,
            evaluated_s: world.evaluated_s,
            step: world.step,
            rendezvous_s: world.rendezvous_s,
            lost_s: world.lost_s,
            suspended_s: world.suspended_s,
        }
    }
}
