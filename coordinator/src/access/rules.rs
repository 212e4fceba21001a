//! The callers that may use each RPC. An RPC without a rule is refused.

use muster_cluster::access::Role::{
    self, Admin, Autoscaler, Coordinator, Submitter, Viewer, Worker,
};

/// The callers that may use an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Everyone, even over plaintext.
    Public,
    /// Everyone who uses TLS. The request carries its own proof.
    Tls,
    /// The holder of any registered key, even if its certificate must be renewed.
    Registered,
    /// These roles. The services further limit a submitter to their own jobs, and a worker or
    /// coordinator to its own name.
    Roles(&'static [Role]),
}

/// Returns the rule for a gRPC path, such as `/muster.v1.Clients/ListJobs`.
pub(super) fn rule(path: &str) -> Option<Rule> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let service = service.strip_prefix("muster.v1.").unwrap_or(service);
    Some(Rule::Roles(match (service, method) {
        ("grpc.health.v1.Health", "Check" | "Watch") => return Some(Rule::Public),
        ("Access", "Join") => return Some(Rule::Tls),
        ("Access", "Renew") => return Some(Rule::Registered),
        ("Access", "WhoAmI")
        | (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        ) => &Role::ALL,
        // Coordinators read metrics from the leader, and jobs for a dashboard that has no login.
        ("Clients", "Curves" | "Logs" | "ShowUsage") => &[Viewer, Submitter, Admin, Coordinator],
        ("Clients", "ListNodes" | "ListJobs" | "ShowJob") | ("Operators", "Group") => {
            &[Viewer, Submitter, Admin, Autoscaler, Coordinator]
        }
        ("Clients", "ShowLedger" | "Events" | "ShowPolicy" | "WaitJobs") => {
            &[Viewer, Submitter, Admin]
        }
        ("Clients", "SubmitJob" | "StopJob" | "ScaleJob" | "AbandonState" | "TellStacks")
        | ("Clients", "SubmitJobs" | "UpdateJob") => &[Submitter, Admin],
        // A coordinator's key creates the first admin, and replaces a lost one. The service limits
        // an autoscaler to tokens for new workers.
        ("Access", "CreateToken") => &[Admin, Autoscaler, Coordinator],
        ("Clients", "DrainNode")
        | ("Files", "DrainIdleWorker" | "RemoveWorker" | "OnlyCopies" | "ReportPools") => {
            &[Admin, Autoscaler]
        }
        ("Clients", "SetPolicy")
        | ("Operators", "ChangeGroup" | "Transfer" | "TestHooks" | "Backup")
        | ("Access", "ListTokens" | "Revoke" | "RotateCa" | "Audit") => &[Admin],
        // The service refuses a viewer, after it has added the attempt to the audit log.
        ("Exec", "Run" | "Forward") => &[Viewer, Submitter, Admin],
        ("Exec", "ReadInput" | "WriteOutput") => &[Worker],
        ("Files", "DiskUse") => &[Viewer, Submitter, Admin],
        ("Files", "PlanRetention") => &[Admin],
        ("Files", "Has" | "RemoveJobs") => &[Submitter, Admin],
        ("Files", "Put" | "Get") => &[Submitter, Admin, Worker],
        ("Workers", "Control" | "Bulk") | ("Files", "Locate" | "Hold" | "Relay") => &[Worker],
        ("Coordinators", "Exchange" | "Offer" | "Send")
        | ("Files", "List" | "Pull" | "Read" | "Delete")
        | ("Access", "SyncAuthority") => &[Coordinator],
        _ => return None,
    }))
}

/// Whether a coordinator may call `path` before its key is registered.
pub(super) fn is_needed_to_register(path: &str) -> bool {
    path.starts_with("/muster.v1.Coordinators/")
        || [
            "/muster.v1.Operators/Group",
            "/muster.v1.Access/SyncAuthority",
        ]
        .contains(&path)
}
