//! A Raft group of Muster coordinators or etcd members that runs on loopback and keeps its data in
//! one directory. Dropping the group kills its processes and removes the directory.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use muster_proto::address;
use muster_security::Connector;
use muster_security::logins::LOGIN_ENV_VAR;

use super::secure;
use super::system::{Client, MemberStatus, System, etcd};

/// The maximum time to wait until all members follow the same leader.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between status checks while waiting for the group.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A running group.
pub(crate) struct Group {
    pub(crate) system: System,
    /// Presents an admin's login to a secure group, and uses plaintext otherwise.
    pub(crate) connector: Connector,
    folder: PathBuf,
    members: Vec<Member>,
}

/// A group member and the command that starts it.
struct Member {
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
    address: String,
    /// The dashboard address. Only Muster members serve a dashboard.
    dashboard: String,
    process: Option<Process>,
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Group {
    /// Starts a group of `size` members and waits until all follow the same leader.
    pub(crate) async fn start(system: System, program: &Path, size: usize) -> Result<Self, String> {
        static NEXT_GROUP_ID: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_GROUP_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("muster-bench-{}-group-{number}", std::process::id());
        let folder = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&folder)
            .map_err(|error| format!("{}: {error}", folder.display()))?;
        let addresses = free_addresses(2 * size).map_err(|error| error.to_string())?;
        let (clients, peers) = addresses.split_at(size);
        let members = (0..size).map(|index| {
            let data = folder.join(index.to_string());
            Member {
                program: program.to_owned(),
                arguments: match system {
                    System::Muster => muster_arguments(index, &data, clients, &peers[index]),
                    System::SecureMuster => [
                        muster_arguments(index, &data, clients, &peers[index]),
                        secure::arguments(index, &folder),
                    ]
                    .concat(),
                    System::Etcd => etcd_arguments(index, &data, clients, peers),
                },
                log: folder.join(format!("{index}.log")),
                address: clients[index].clone(),
                dashboard: peers[index].clone(),
                process: None,
            }
        });
        let members = members.collect();
        let mut group = Self {
            system,
            connector: Connector::default(),
            folder,
            members,
        };
        let is_secure = system == System::SecureMuster;
        let founder_data = group.folder.join("0");
        for index in 0..size {
            if is_secure && index == 1 {
                secure::copy_founding_token(&founder_data, &group.folder).await?;
            }
            group.start_member(index)?;
        }
        if is_secure {
            group.connector = secure::log_in(program, &founder_data, clients).await?;
        }
        group.wait_until_healthy().await?;
        Ok(group)
    }

    /// Starts the group of three to measure, followed by its baseline: an open group for a secure
    /// one, and otherwise etcd if it is installed.
    pub(crate) async fn start_with_baseline(
        muster: &Path,
        is_secure: bool,
    ) -> Result<Vec<Self>, String> {
        let mut groups = vec![Self::start(System::Muster, muster, 3).await?];
        if is_secure {
            groups.insert(0, Self::start(System::SecureMuster, muster, 3).await?);
        } else if let Some(etcd) = etcd() {
            groups.push(Self::start(System::Etcd, &etcd, 3).await?);
        }
        Ok(groups)
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        let addresses = self.members.iter().map(|member| member.address.clone());
        addresses.collect()
    }

    pub(crate) fn address(&self, index: usize) -> &str {
        &self.members[index].address
    }

    pub(crate) fn dashboard(&self, index: usize) -> &str {
        &self.members[index].dashboard
    }

    /// Returns the process ids of the running members.
    pub(crate) fn pids(&self) -> Vec<u32> {
        (0..self.members.len())
            .filter_map(|index| self.pid(index))
            .collect()
    }

    pub(crate) fn pid(&self, index: usize) -> Option<u32> {
        let process = self.members[index].process.as_ref();
        process.map(|process| process.0.id())
    }

    /// Kills a member with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self, index: usize) {
        self.members[index].process = None;
    }

    /// Starts a member, reusing any data that it has on disk.
    pub(crate) fn start_member(&mut self, index: usize) -> Result<(), String> {
        let member = &mut self.members[index];
        let describe_error =
            |error: std::io::Error| format!("{}: {error}", member.program.display());
        let log = File::options().create(true).append(true).open(&member.log);
        let log = log.map_err(describe_error)?;
        let child = Command::new(&member.program)
            .args(&member.arguments)
            // A secure coordinator stores its admin's login, which must not join the user's own.
            .env(LOGIN_ENV_VAR, self.folder.join("login.pem"))
            // A coordinator exits when its standard input closes, so it cannot outlive this
            // process.
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(describe_error)?;
        member.process = Some(Process(child));
        Ok(())
    }

    /// Returns a client of a member. The connection opens on first use.
    pub(crate) fn client(&self, index: usize) -> Result<Client, String> {
        let endpoint = address::failover_endpoint(self.address(index))?;
        let channel = self.connector.connect_lazy(&endpoint);
        Ok(Client::new(self.system, channel))
    }

    /// Returns the status of each member, or `None` for a member that does not respond.
    async fn statuses(&self) -> Vec<Option<MemberStatus>> {
        let mut statuses = Vec::new();
        for index in 0..self.members.len() {
            statuses.push(self.status(index).await);
        }
        statuses
    }

    pub(crate) async fn status(&self, index: usize) -> Option<MemberStatus> {
        let mut client = self.client(index).ok()?;
        let status = tokio::time::timeout(STATUS_TIMEOUT, client.status()).await;
        status.ok()?.ok()
    }

    /// Waits until all members follow the same leader and have applied every entry that any of them
    /// had applied when the wait began. Returns the leader's index.
    pub(crate) async fn wait_until_healthy(&self) -> Result<usize, String> {
        let start = Instant::now();
        let mut target_index = None;
        while start.elapsed() < START_TIMEOUT {
            let statuses: Vec<MemberStatus> = self.statuses().await.into_iter().flatten().collect();
            let leader = statuses.first().map_or(0, |status| status.leader);
            let applied = statuses.iter().map(|status| status.applied);
            let target_index = *target_index.get_or_insert(applied.max().unwrap_or_default());
            let all_agree = statuses
                .iter()
                .all(|status| status.leader == leader && status.applied >= target_index);
            if leader != 0 && statuses.len() == self.members.len() && all_agree {
                let index = statuses.iter().position(|status| status.id == leader);
                return index.ok_or_else(|| "the leader is not a member of the group".to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let name = self.system.name();
        let folder = self.folder.display();
        let seconds = START_TIMEOUT.as_secs();
        Err(format!(
            "the {name} members in {folder} did not form a group within {seconds} s"
        ))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.members.clear();
        if std::env::var_os("MUSTER_BENCH_KEEP").is_none() {
            // A failure only leaves files in the temporary directory.
            let _ = std::fs::remove_dir_all(&self.folder);
        }
    }
}

fn muster_arguments(index: usize, data: &Path, clients: &[String], dashboard: &str) -> Vec<String> {
    let data = data.display().to_string();
    let mut arguments = vec![
        "coordinator",
        "--tree",
        "--data",
        &data,
        "--listen",
        &clients[index],
        "--dashboard",
        dashboard,
    ];
    let peers = clients.iter().enumerate();
    let peers: Vec<String> = peers
        .map(|(index, address)| format!("{}={address}", index + 1))
        .collect();
    let id = (index + 1).to_string();
    let peers = peers.join(",");
    if clients.len() > 1 {
        arguments.extend(["--id", &id, "--peers", &peers]);
    }
    arguments.into_iter().map(str::to_owned).collect()
}

fn etcd_arguments(index: usize, data: &Path, clients: &[String], peers: &[String]) -> Vec<String> {
    let url = |address: &String| format!("http://{address}");
    let initial_cluster = peers.iter().enumerate();
    let initial_cluster: Vec<String> = initial_cluster
        .map(|(index, peer)| format!("m{index}={}", url(peer)))
        .collect();
    let pairs = [
        ("--name", format!("m{index}")),
        ("--data-dir", data.display().to_string()),
        ("--listen-client-urls", url(&clients[index])),
        ("--advertise-client-urls", url(&clients[index])),
        ("--listen-peer-urls", url(&peers[index])),
        ("--initial-advertise-peer-urls", url(&peers[index])),
        ("--initial-cluster", initial_cluster.join(",")),
        ("--log-level", "error".to_owned()),
    ];
    let pairs = pairs.into_iter();
    pairs
        .flat_map(|(name, value)| [name.to_owned(), value])
        .collect()
}

/// Returns loopback addresses whose ports are currently free.
fn free_addresses(count: usize) -> std::io::Result<Vec<String>> {
    // Keep all listeners open until the end, so that no port is returned twice.
    let listeners = (0..count).map(|_| TcpListener::bind(("127.0.0.1", 0)));
    let listeners = listeners.collect::<std::io::Result<Vec<_>>>()?;
    let addresses = listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.to_string()));
    addresses.collect()
}
