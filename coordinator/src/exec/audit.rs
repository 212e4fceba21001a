//! Adds commands and forwarded connections to the audit log. A browser opens many connections, so
//! identical ones share a record.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use muster_cluster::access::{AccessCommand, Actor};
use muster_cluster::command::Command;
use muster_proto::v1;
use tokio::sync::Mutex;
use tonic::Status;

use crate::access::Principal;
use crate::driver_handle::Handle;

/// The time for which a record also stands for identical connections.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// The number of records that are remembered for that purpose.
const MAX_RECENT: usize = 1024;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Command,
    Port,
}

/// The writer of the records. It does nothing on an open cluster.
pub(super) struct Auditor {
    driver: Handle,
    /// The latest records of connections, newest first.
    recent: Mutex<VecDeque<(Instant, (Actor, AccessCommand))>>,
}

impl Auditor {
    pub(super) fn new(driver: Handle) -> Self {
        let recent = Mutex::default();
        Self { driver, recent }
    }

    pub(super) async fn accepted(
        &self,
        kind: Kind,
        caller: &Principal,
        request: &v1::ExecRequest,
    ) -> Result<(), Status> {
        let (action, target) = describe(kind, request);
        let record = AccessCommand::Record { action, target };
        self.write(kind, caller, record).await
    }

    pub(super) async fn refused(
        &self,
        kind: Kind,
        caller: &Principal,
        request: &v1::ExecRequest,
    ) -> Result<(), Status> {
        let (action, target) = describe(kind, request);
        let record = AccessCommand::RecordRefusal { action, target };
        self.write(kind, caller, record).await
    }

    async fn write(
        &self,
        kind: Kind,
        caller: &Principal,
        record: AccessCommand,
    ) -> Result<(), Status> {
        let Some(actor) = caller.actor() else {
            return Ok(());
        };
        let key = (actor.clone(), record.clone());
        let commit = self
            .driver
            .apply(None, Some(actor), Command::Access(record));
        if kind == Kind::Command {
            return commit.await.map(drop);
        }
        // The lock makes concurrent connections wait until their record is committed.
        let mut recent = self.recent.lock().await;
        recent.retain(|(time, _)| time.elapsed() < REPEAT_INTERVAL);
        if recent.iter().all(|(_, other)| *other != key) {
            commit.await?;
            recent.push_front((Instant::now(), key));
            recent.truncate(MAX_RECENT);
        }
        Ok(())
    }
}

/// Returns a request's action and target. Arguments are left out, because they may hold secrets.
fn describe(kind: Kind, request: &v1::ExecRequest) -> (String, String) {
    let printable = |text: &str| text.escape_debug().take(128).collect::<String>();
    let (action, detail) = match (kind, request.command.first()) {
        (Kind::Port, _) => ("port-forward", format!("port {}", request.port)),
        (Kind::Command, Some(program)) => ("exec", printable(program)),
        (Kind::Command, None) => ("exec", "shell".to_owned()),
    };
    let job = printable(&request.job);
    let rank = request.rank;
    (action.to_owned(), format!("{job} rank {rank}: {detail}"))
}
