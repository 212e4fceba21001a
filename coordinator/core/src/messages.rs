//! Builds the messages to workers that several parts of the leader send.

use muster_cluster::Timeouts;
use muster_cluster::ids::{JobName, ProcessId};
use muster_cluster::policy::Retention;
use muster_cluster::state::World;
use muster_proto::v1;
use v1::rank_directive::Directive;
use v1::to_worker::Message as ToWorker;

use crate::io::Output;
use crate::links::Session;
use crate::replicated::Replicated;

/// Returns the message that tells a worker which cluster it has joined.
pub(crate) fn welcome(replicated: &Replicated, timeouts: Timeouts, session: Session) -> Output {
    let message = ToWorker::Welcome(v1::Welcome {
        cluster_id: replicated.cluster_id().to_vec(),
        heartbeat_ms: timeouts.heartbeat_ms(),
        // A worker of 0.6.0 relies on this flag.
        reads_health: true,
        coordinators: (replicated.members.iter().map(|(_, it)| it.address.clone())).collect(),
    });
    Output::ToWorker { session, message }
}

/// Returns the message that applies the retention limits to a worker's own logs.
pub(crate) fn log_retention_message(retention: &Retention, session: Session) -> Output {
    let message = ToWorker::LogRetention(v1::LogRetention {
        max_age_ms: retention.max_age_ms,
        max_bytes: retention.max_bytes,
    });
    Output::ToWorker { session, message }
}

/// Builds the message that closes a worker's stream with a reason.
pub(crate) fn refusal_message(reason: String) -> ToWorker {
    ToWorker::Refused(v1::Refused {
        reason,
        ..v1::Refused::default()
    })
}

/// Returns the key that identifies a rank of a world in messages. Its history id increases at each
/// rollback or resubmission.
pub(crate) fn rank_key(job: &JobName, world: &World, rank: u32, process: ProcessId) -> v1::RankKey {
    v1::RankKey {
        job: job.to_string(),
        history: world.history.0,
        generation: world.generation.0,
        rank,
        process: process.0,
    }
}

pub(crate) fn directive_message(key: &v1::RankKey, directive: Directive) -> ToWorker {
    ToWorker::Directive(v1::RankDirective {
        key: Some(key.clone()),
        directive: Some(directive),
    })
}

/// Builds the directive to terminate a process. `is_awaited` is true for an unresponsive rank,
/// whose exit report the leader waits for.
pub(crate) fn terminate_directive(job: &JobName, process: ProcessId, is_awaited: bool) -> ToWorker {
    ToWorker::End(v1::EndProcess {
        job: job.to_string(),
        process: process.0,
        is_awaited,
    })
}
