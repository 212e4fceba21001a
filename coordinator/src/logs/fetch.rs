//! Fetches lines of a job's output from the other members of the Raft group.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use muster_coordinator_core::JobKey;
use muster_proto::v1;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::other_members::{OtherMembers, Reach, stale_request};

/// The request metadata with which a member asks another for its own lines. The value is the job's
/// key, because a member that lags may still have a removed job of the same name.
const MEMBER_REQUEST_KEY: &str = "muster-log-of";

pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Lines from other members.
pub(super) struct Fetched {
    pub(super) lines: BTreeMap<u64, v1::LogRecord>,
    /// Whether every member that was asked has sent all of its lines.
    pub(super) is_complete: bool,
}

/// Returns the key of the job whose lines another member requests, or `None` for a client's request.
pub(crate) fn member_request_key<T>(request: &Request<T>) -> Option<String> {
    let key = request.metadata().get(MEMBER_REQUEST_KEY)?;
    Some(key.to_str().unwrap_or_default().to_owned())
}

/// Returns the lines in a range that any other member has, by number.
pub(super) async fn fetch_gap(
    members: &OtherMembers,
    job: &str,
    gap: Range<u64>,
) -> BTreeMap<u64, v1::LogRecord> {
    let fetched = fetch(members, Reach::All, job, gap, FETCH_TIMEOUT).await;
    fetched.lines
}

/// Asks the other members at once for a range of a job's lines.
pub(super) async fn fetch(
    members: &OtherMembers,
    reach: Reach,
    job: &str,
    wanted: Range<u64>,
    time_limit: Duration,
) -> Fetched {
    let mut replies = JoinSet::new();
    for address in members.addresses(reach).await {
        let members = members.clone();
        let job = job.to_owned();
        let wanted = wanted.clone();
        replies.spawn(async move {
            let mut lines = Vec::new();
            let reply = fetch_from(&members, &address, &job, wanted, &mut lines);
            let is_complete = matches!(timeout(time_limit, reply).await, Ok(Ok(())));
            (lines, is_complete)
        });
    }
    let mut fetched = Fetched {
        lines: BTreeMap::new(),
        is_complete: true,
    };
    while let Some(reply) = replies.join_next().await {
        let (lines, is_complete) = reply.unwrap_or_default();
        fetched.is_complete &= is_complete;
        let numbered = lines.into_iter().map(|line| (line.seq, line));
        fetched.lines.extend(numbered);
    }
    fetched
}

async fn fetch_from(
    members: &OtherMembers,
    address: &str,
    job: &str,
    wanted: Range<u64>,
    lines: &mut Vec<v1::LogRecord>,
) -> Result<(), Status> {
    let (Some(key), Ok(value)) = (JobKey::parse(job), job.parse()) else {
        return Ok(());
    };
    let mut request = stale_request(v1::LogsRequest {
        job: key.name.to_string(),
        from: wanted.start,
        ..v1::LogsRequest::default()
    });
    request.metadata_mut().insert(MEMBER_REQUEST_KEY, value);
    let mut stream = match members.connect(address).await?.logs(request).await {
        Err(status) if status.code() == tonic::Code::NotFound => return Ok(()),
        reply => reply?.into_inner(),
    };
    while let Some(line) = stream.message().await?
        && wanted.contains(&line.seq)
    {
        lines.push(line);
    }
    Ok(())
}
