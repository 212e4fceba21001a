//! A coordinator's options and the fixed message size limit. `bootstrap` checks the options against
//! the data directory.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use muster_cluster::Timeouts;
use muster_cluster::command::ResolveJob;

use crate::hooks::Hook;

/// Maximum size of a message that a service accepts, in bytes.
pub(crate) const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// The options of a coordinator.
#[derive(Clone)]
pub struct Options {
    /// The directory for the replicated log, snapshots, events and rank logs.
    pub data: PathBuf,
    /// The address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The coordinator's Raft group and member id.
    pub group: Group,
    /// The checkpoint directory for jobs that do not specify one. Defaults to `checkpoints` in
    /// `data`.
    pub checkpoints: Option<PathBuf>,
    /// Timeouts for unresponsive workers and ranks.
    pub timeouts: Timeouts,
    /// The hooks to notify when a job ends or the cluster needs attention.
    pub hooks: Vec<Hook>,
    /// Parses the jobs that clients submit. The coordinator itself knows nothing about models.
    // Other binaries construct this struct, so the field keeps its released name.
    pub resolve_job: ResolveJob,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Skip the function, which has no useful debug output.
        let Self {
            data,
            listen,
            group,
            checkpoints,
            timeouts,
            hooks,
            resolve_job: _,
        } = self;
        f.debug_struct("Options")
            .field("data", data)
            .field("listen", listen)
            .field("group", group)
            .field("checkpoints", checkpoints)
            .field("timeouts", timeouts)
            .field("hooks", hooks)
            .finish_non_exhaustive()
    }
}

/// The options for a coordinator's use of its disk. Both are off by default.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskOptions {
    /// The space to set aside, so that the coordinator keeps running when its disk is full.
    pub reserve_bytes: u64,
    /// The size from which a job's events are compressed, which replaces `events/JOB.jsonl`.
    pub compress_from_bytes: Option<u64>,
}

/// The options that determine a coordinator's Raft group and member id.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The member id. Defaults to the id in the data directory, or 1.
    pub id: Option<u64>,
    /// The addresses of all founding members by id, including this one. Empty for a single-member
    /// group.
    pub peers: BTreeMap<u64, String>,
    /// Addresses of members of an existing group that this member was added to.
    pub join: Vec<String>,
    /// Whether `peers` holds new addresses for the founding members, overriding those in the data
    /// directory.
    pub replaces_addresses: bool,
}
