//! `muster coordinator status`, `add`, `remove`, `transfer`, `test-hooks`, `backup` and `restore`:
//! management of the coordinators' Raft group.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use muster_client::group::{GroupStatus, ask_member_with};
use muster_client::json;
use muster_cluster::error_chain;
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_runs::notice::warning;
use v1::change_group_request::Change;

use crate::arguments::{DEFAULT_PORT, parse_member, peer_map};
use crate::commands::access::ca::{RotateCa, ShowCa};
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// The exit code of `status` if a member is unreachable, or there is no leader for some worker.
const UNHEALTHY_EXIT_CODE: u8 = 3;

/// The commands that manage the coordinators' Raft group.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    Status(Status),
    Add(Add),
    Remove(Remove),
    Transfer(Transfer),
    TestHooks(TestHooks),
    Ca(ShowCa),
    RotateCa(RotateCa),
    Backup(Backup),
    Restore(Restore),
}

impl GroupCommand {
    pub(crate) async fn run(self) -> Outcome {
        match self {
            GroupCommand::Status(status) => status.run().await,
            GroupCommand::Add(add) => add.run().await,
            GroupCommand::Remove(remove) => remove.run().await,
            GroupCommand::Transfer(transfer) => transfer.run().await,
            GroupCommand::TestHooks(test) => test.run().await,
            GroupCommand::Ca(ca) => ca.run().await,
            GroupCommand::RotateCa(rotate) => rotate.run().await,
            GroupCommand::Backup(backup) => backup.run().await,
            GroupCommand::Restore(restore) => restore.run(),
        }
    }
}

/// Show the leader, and each member's replication lag and disk usage
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster coordinator status --coordinator 10.0.0.1:4600\n\nExit code: 0 if all \
     members respond and there is a leader, 2 if no member responds, 3 if a member does not \
     respond, there is no leader, or a worker reaches only other members than the leader."
)]
pub(crate) struct Status {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Add a member to the group; it votes once it has caught up
#[derive(Debug, Args)]
#[command(after_help = "Example: muster coordinator add 10.0.0.4:4600
then, on that machine: muster coordinator --id 4 --listen 10.0.0.4:4600 --data FOLDER --join 10.0.0.1:4600")]
pub(crate) struct Add {
    /// The address of the new member
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Member number, which must never have been used [default: the next unused number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    #[command(flatten)]
    cluster: ClusterArguments,
}

/// Remove a member from the group, for example after its disk is lost
#[derive(Debug, Args)]
#[command(after_help = "Example: muster coordinator remove 3")]
pub(crate) struct Remove {
    /// The member's number
    #[arg(value_name = "N")]
    id: u64,
    #[command(flatten)]
    cluster: ClusterArguments,
}

/// Send a test event to each hook or webhook and print the results
#[derive(Debug, Args)]
#[command(after_help = "Exit code: 0 if all hooks succeed, 1 otherwise.")]
pub(crate) struct TestHooks {
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl TestHooks {
    async fn run(self) -> Outcome {
        let failures = self
            .cluster
            .client_for_persistent_cluster()?
            .test_hooks()
            .await?;
        if failures.is_empty() {
            let message =
                "the leading coordinator has no hooks; add them with `muster coordinator --hook`";
            return Err(Failure::bad_input(message));
        }
        print_lines(failures.iter().map(|(hook, reason)| match reason.as_str() {
            "" => format!("ok    {hook}"),
            reason => format!("FAIL  {hook}: {reason}"),
        }));
        if failures.values().all(String::is_empty) {
            Ok(ExitCode::SUCCESS)
        } else {
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Transfer leadership to another member
#[derive(Debug, Args)]
#[command(after_help = "Example: muster coordinator transfer 2")]
pub(crate) struct Transfer {
    /// The new leader's number [default: the most up-to-date member]
    #[arg(value_name = "N")]
    id: Option<u64>,
    #[command(flatten)]
    cluster: ClusterArguments,
}

/// Back up the group's state: jobs, their rank assignments, checkpoint manifests and events
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster coordinator backup /backup/2026-11-25\n\nCheckpoint files are not \
     included. They stay in each job's checkpoint directory."
)]
pub(crate) struct Backup {
    /// An empty or new directory
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    #[command(flatten)]
    cluster: ClusterArguments,
}

/// Create a coordinator's data directory from a backup
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster coordinator restore /backup/2026-11-25 --data /var/lib/muster\n          \
     muster coordinator restore /backup/2026-11-25 --data /var/lib/muster --id 1 \
     \\\n              --peers 1=10.0.0.1:4600,2=10.0.0.2:4600,3=10.0.0.3:4600\n\nRestore every \
     member from the same backup, then start them as usual. Stop the old group first, or both \
     groups will control the same workers."
)]
pub(crate) struct Restore {
    /// A directory written by `muster coordinator backup`
    #[arg(value_name = "DIR")]
    backup: PathBuf,
    /// The data directory to create; must be empty or not exist
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
    /// Member number in the group [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// All members of the group, including this one
    #[arg(long, value_name = "N=HOST:PORT", value_delimiter = ',', value_parser = parse_member)]
    peers: Vec<(u64, String)>,
}

impl Backup {
    async fn run(self) -> Outcome {
        let chunks = self.cluster.client()?.backup().await?;
        let resolver = muster_job::resolver();
        let result = muster_coordinator::receive_backup(chunks, &self.folder, &resolver).await;
        let index = result.map_err(|error| backup_failure(&error))?;
        let folder = self.folder.display();
        print_message(format!(
            "backed up the log through entry {index} to {folder}"
        ))
    }
}

impl Restore {
    fn run(self) -> Outcome {
        let group = muster_coordinator::Group {
            id: self.id,
            peers: peer_map(self.peers)?,
            join: Vec::new(),
            replaces_addresses: false,
        };
        let listen_address = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
        let backup = &self.backup;
        let data = &self.data;
        let result = muster_coordinator::restore(
            backup,
            data,
            &group,
            listen_address,
            &muster_job::resolver(),
        );
        let restored = result.map_err(|error| backup_failure(&error))?;
        let num_jobs = restored.num_jobs;
        let data = self.data.display();
        if !restored.open_jobs.is_empty() {
            eprint_line(&warning!(
                Unknowable,
                "these jobs were queued or running in the backup: {}\nA job continues from \
                 the newest checkpoint that it finds, but a script runs again even if it has \
                 finished since. To prevent that, cancel it before you start the workers.",
                name_some(&restored.open_jobs)
            ));
        }
        print_message(format!(
            "restored {num_jobs} jobs to {data}; start the coordinator with: muster \
             coordinator --data {data}"
        ))
    }
}

fn backup_failure(error: &muster_coordinator::BackupError) -> Failure {
    let text = error_chain(error);
    if error.is_bad_input() {
        Failure::bad_input(text)
    } else {
        Failure::failed(text)
    }
}

impl Status {
    async fn run(self) -> Outcome {
        let status = GroupStatus::ask(&self.cluster.client()?).await?;
        let code = if status.is_healthy() {
            0
        } else {
            UNHEALTHY_EXIT_CODE
        }
        .into();
        if self.json {
            print_lines([json::group(&status).to_string()]);
            return Ok(code);
        }
        let mut lines = vec![summary_line(&status)];
        if !status.stranded_workers().is_empty() {
            lines.push(format!(
                "workers that reach other members but not the leader: {}; check the network \
                 between them and the leader",
                status.stranded_workers().join(", ")
            ));
        }
        for (member, reply) in &status.members {
            lines.extend(member_lines(&status, member, reply.as_ref()));
        }
        print_lines(lines);
        Ok(code)
    }
}

fn summary_line(status: &GroupStatus) -> String {
    let reply = status.best_answer();
    let cluster = status.cluster_id();
    let leader = match status.leader_id() {
        Some(leader) if status.leader.is_some() => format!("member {leader} is the leader"),
        Some(leader) => format!("member {leader} is reported as the leader but does not respond"),
        None => "no leader".to_owned(),
    };
    format!(
        "cluster {}: {leader}, term {}, {} entries committed",
        &cluster[..8.min(cluster.len())],
        reply.term,
        reply.committed
    )
}

fn member_lines(
    status: &GroupStatus,
    member: &v1::MemberView,
    reply: Option<&v1::GroupReply>,
) -> Vec<String> {
    let v1::MemberView {
        id, address, kind, ..
    } = member;
    let lag = status
        .lag(*id, reply)
        .map_or_else(|| "lag unknown".to_owned(), |lag| format!("lag {lag}"));
    let Some(reply) = reply else {
        return vec![format!(
            "member {id}  {address}  {kind}  not responding  {lag}"
        )];
    };
    let leader_view = status.seen_by_leader(*id);
    let state = if leader_view.and_then(|member| member.needs_snapshot) == Some(true) {
        "  receiving a snapshot"
    } else {
        ""
    };
    let snapshot = match reply.snapshot_bytes {
        0 => "no snapshot yet".to_owned(),
        bytes => format!(
            "snapshot of entry {}, {} s old, {}",
            reply.snapshot_index,
            reply.snapshot_age_ms / 1000,
            format_size(bytes)
        ),
    };
    let mut lines = vec![
        format!(
            "member {id}  {address}  {}  term {}  {lag}{state}",
            reply.role, reply.term
        ),
        format!(
            "    log {}..{}, committed {}, applied {}; {snapshot}",
            reply.first_index, reply.last_index, reply.committed, reply.applied
        ),
        format!(
            "    disk {} used, {} free; {} syncs of {} us; pid {}, version {}",
            format_size(reply.disk_used_bytes),
            format_size(reply.disk_free_bytes),
            reply.num_syncs,
            reply.sync_us,
            reply.pid,
            crate::version::describe(&reply.version, &reply.commit)
        ),
    ];
    if !reply.elected_why.is_empty() {
        let since = Duration::from_millis(reply.elected_ms);
        let elected_at = SystemTime::UNIX_EPOCH + since;
        let ago = elected_at.elapsed().unwrap_or_default().as_secs();
        lines.push(format!(
            "    last election {ago} s ago: {}",
            reply.elected_why
        ));
    }
    lines
}

impl Add {
    async fn run(self) -> Outcome {
        let client = self.cluster.client()?;
        // The client chooses the member id, so that a retried call does not add another member.
        let id = match self.id {
            Some(id) => id,
            None => client.group().await?.newest_member + 1,
        };
        let address = self.address;
        let add = Change::Add(v1::AddMember { id, address });
        print_message(client.change_group(add).await?)
    }
}

impl Remove {
    async fn run(self) -> Outcome {
        let client = self.cluster.client()?;
        let before = client.group().await?;
        let error = match client.change_group(Change::Remove(self.id)).await {
            Ok(message) => return print_message(message),
            Err(error) => error,
        };
        // The response may be lost, for example if the removed member was the leader. Ask the
        // remaining members whether the removal took effect.
        let others = before.members.iter().filter(|member| member.id != self.id);
        let others: Vec<_> = others
            .map(|member| tokio::spawn(ask_member_with(client.connector(), member.address.clone())))
            .collect();
        for reply in others {
            let reply = reply.await.unwrap_or_default();
            if reply.is_some_and(|group| is_removed(self.id, &before, &group)) {
                return print_message(format!("member {} was removed from the group", self.id));
            }
        }
        Err(error.into())
    }
}

/// Returns true if member `id` once existed, and `after` is at least as recent as `before` and no
/// longer lists that member.
fn is_removed(id: u64, before: &v1::GroupReply, after: &v1::GroupReply) -> bool {
    let was_assigned = id <= before.newest_member;
    let is_newer = after.committed >= before.committed;
    was_assigned && is_newer && after.members.iter().all(|member| member.id != id)
}

impl Transfer {
    async fn run(self) -> Outcome {
        let target_id = self.id.unwrap_or_default();
        print_message(
            self.cluster
                .client()?
                .transfer_leadership(target_id)
                .await?,
        )
    }
}

fn print_message(message: String) -> Outcome {
    print_lines([message]);
    Ok(ExitCode::SUCCESS)
}

/// Formats a size in binary units.
fn format_size(bytes: u64) -> String {
    match bytes {
        0..0x400 => format!("{bytes} B"),
        0x400..0x10_0000 => format!("{} KiB", bytes >> 10),
        0x10_0000..0x4000_0000 => format!("{} MiB", bytes >> 20),
        _ => format!("{} GiB", bytes >> 30),
    }
}
