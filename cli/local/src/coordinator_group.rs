//! Starts the Raft group of a local cluster's coordinators, and builds its workers' command lines.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use muster_client::{Client, Options};
use muster_runs::failure::Failure;
use muster_security::{Keyring, files};
use socket2::Socket;

use crate::access;
use crate::supervisor::{ChildSpec, Supervisor, start_coordinator};

/// The configuration of a local Raft group of coordinators.
#[derive(Debug)]
pub struct CoordinatorGroup {
    /// The directory that holds the members' data directories and logs.
    pub folder: PathBuf,
    /// The local address that the members listen on.
    pub host: IpAddr,
    /// The number of members: 1, 3 or 5.
    pub num_members: u32,
    /// The port of the first member. The other members use consecutive ports after it. Port 0 gives
    /// each member a free port.
    pub port: u16,
    /// Whether the members require mutual TLS. A group that was secure once stays secure.
    pub is_secure: bool,
    /// Additional command-line arguments for every member.
    pub arguments: Vec<String>,
}

/// A running coordinator of the group.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: u32,
    pub address: String,
    pub pid: u32,
    /// The URL of the coordinator's dashboard.
    pub dashboard: Option<String>,
}

/// The port that a member will listen on.
struct Port {
    number: u16,
    /// Reserves the port until the member is ready. The socket does not listen, because the first
    /// member of a secure group would wait for it to respond.
    _reserved: Option<Socket>,
}

impl Port {
    fn fixed(number: u16) -> Self {
        Self {
            number,
            _reserved: None,
        }
    }

    fn free(host: IpAddr) -> std::io::Result<Self> {
        let (socket, address) = muster_collective::ports::reserve(host)?;
        Ok(Self {
            number: address.port(),
            _reserved: Some(socket),
        })
    }
}

impl CoordinatorGroup {
    /// Starts all members and waits until they are ready.
    ///
    /// # Errors
    /// Returns an error if a member's directory or port is unusable, or the member does not become
    /// ready.
    pub async fn start(&self, supervisor: &mut Supervisor) -> Result<Vec<Member>, Failure> {
        self.check_folders()?;
        let ports = self.ports()?;
        let peers: Vec<String> = (1..)
            .zip(&ports)
            .map(|(id, port): (u32, _)| format!("{id}={}", SocketAddr::new(self.host, port.number)))
            .collect();
        let peers = peers.join(",");
        let mut members = Vec::new();
        for (id, port) in (1..).zip(ports) {
            let mut spec = self.child_spec(id, port.number, &peers);
            spec.arguments.extend(self.security_arguments(id)?);
            let ready = start_coordinator(&mut spec, supervisor).await?;
            members.push(Member {
                id,
                address: ready.addr,
                pid: ready.pid,
                dashboard: ready.dashboard,
            });
        }
        Ok(members)
    }

    /// Returns a client for the running members. It is an admin's if the group is secure.
    ///
    /// # Errors
    /// Returns an error if the admin's login cannot be read or created.
    pub async fn connect(&self, members: &[Member], options: Options) -> Result<Client, Failure> {
        access::connect(&self.folder, &self.data(1), &addresses(members), options).await
    }

    fn data(&self, id: u32) -> PathBuf {
        self.folder.join(member_folder_name(id, self.num_members))
    }

    /// Returns the arguments that secure a member. The first member creates the CA, and must be
    /// running before the others start.
    fn security_arguments(&self, id: u32) -> Result<Vec<String>, Failure> {
        let first = Keyring::folder_in(&self.data(1));
        if !self.is_secure && !first.exists() {
            return Ok(Vec::new());
        }
        files::create_private_folder(&self.folder)?;
        let mut arguments = vec!["--secure".to_owned()];
        arguments.extend(files::accepts_exposed_keys().then(|| "--insecure".to_owned()));
        if id > 1
            && let Some(token) = files::read_private(&first.join("founding-token"))?
        {
            // The first member deletes its file once all have joined, but a restart needs one.
            let copy = self.folder.join("founding-token");
            files::write_private(&copy, &token)?;
            arguments.extend(["--token-file".to_owned(), copy.display().to_string()]);
        }
        Ok(arguments)
    }

    /// Rejects a directory that was used by a group of a different size. The new group would start
    /// with an empty log and ignore the existing state.
    fn check_folders(&self) -> Result<(), Failure> {
        let member_exists = |id: u32| self.folder.join(member_folder_name(id, 2)).exists();
        let is_single_member = self.folder.join(member_folder_name(1, 1)).exists();
        let previous_size = if is_single_member {
            1
        } else {
            (1..).take_while(|id| member_exists(*id)).count()
        };
        if !is_single_member && !matches!(previous_size, 0 | 3 | 5) {
            return Err(Failure::bad_input(format!(
                "{}: the start of a coordinator group was interrupted, and only {previous_size} \
                 members have a directory; remove coordinator-1 to coordinator-{previous_size} \
                 there, or choose another directory with --state",
                self.folder.display()
            )));
        }
        if previous_size == 0 || previous_size == self.num_members as usize {
            return Ok(());
        }
        Err(Failure::bad_input(format!(
            "{}: this directory holds the state of {previous_size} coordinators, but {} were \
             requested; pass --coordinators {previous_size}, or choose another directory with \
             --state",
            self.folder.display(),
            self.num_members
        )))
    }

    fn ports(&self) -> Result<Vec<Port>, Failure> {
        if self.port != 0 {
            let ports = (0..self.num_members).map(|offset| {
                let port = u32::from(self.port) + offset;
                let port = u16::try_from(port);
                let port = port.map_err(|_| {
                    Failure::bad_input(format!(
                        "--port {}: there are not enough ports above it",
                        self.port
                    ))
                });
                port.map(Port::fixed)
            });
            return ports.collect();
        }
        if self.num_members == 1 && self.host.is_loopback() {
            return Ok(vec![Port::fixed(0)]);
        }
        let ports = (0..self.num_members).map(|_| Port::free(self.host));
        Ok(ports.collect::<std::io::Result<_>>()?)
    }

    fn child_spec(&self, id: u32, port: u16, peers: &str) -> ChildSpec {
        let name = member_folder_name(id, self.num_members);
        let listen = SocketAddr::new(self.host, port).to_string();
        let data = self.data(id).display().to_string();
        // With `--tree`, the child exits when this process does.
        let mut arguments: Vec<String> = [
            "coordinator",
            "--tree",
            "--ready-json",
            "--listen",
            &listen,
            "--data",
            &data,
        ]
        .map(str::to_owned)
        .to_vec();
        if self.num_members > 1 {
            let id = id.to_string();
            // `--moved` replaces the stored member addresses, because the ports may differ from the
            // last run.
            arguments.extend(["--id", &id, "--peers", peers, "--moved"].map(str::to_owned));
        }
        arguments.extend(self.arguments.iter().cloned());
        ChildSpec {
            log: self.folder.join(format!("{name}.log")),
            name,
            arguments,
            variables: Vec::new(),
            niceness: 0,
        }
    }
}

/// Returns the name of a member's directory in a group of this size.
fn member_folder_name(id: u32, num_members: u32) -> String {
    if num_members == 1 {
        "coordinator".to_owned()
    } else {
        format!("coordinator-{id}")
    }
}

/// Returns the number of coordinators that last used this directory, or 1 if it is unused.
#[must_use]
pub fn previous_group_size(folder: &Path) -> u32 {
    let member_exists = |id: &u32| folder.join(format!("coordinator-{id}")).exists();
    let number = (1u32..).take_while(member_exists).last();
    number.unwrap_or(1)
}

/// Returns the addresses of all members.
#[must_use]
pub fn addresses(members: &[Member]) -> Vec<String> {
    members
        .iter()
        .map(|member| member.address.clone())
        .collect()
}

/// Returns the command line of a local worker, with `extra_arguments` as additional arguments. The
/// worker of a secure cluster needs a `token`, which is stored in its state directory.
///
/// # Errors
/// Returns an error if the worker's token cannot be created.
pub fn worker_spec(
    folder: &Path,
    name: &str,
    join: &[String],
    token: Option<&str>,
    extra_arguments: &[&str],
) -> Result<ChildSpec, Failure> {
    let state = folder.join(name);
    // The key of an earlier run may belong to another CA.
    let _ = std::fs::remove_file(state.join("identity.pem"));
    let token_file = state.join("token");
    let state = state.display().to_string();
    let token_path = token_file.display().to_string();
    let join = join.join(",");
    let mut arguments = vec![
        "worker", "--tree", "--join", &join, "--name", name, "--state", &state,
    ];
    if let Some(token) = token {
        files::write_private(&token_file, token)?;
        // The cluster has one user, so its jobs run as that user, even as root.
        arguments.extend(["--token-file", &token_path, "--run-as", "worker"]);
        arguments.extend(files::accepts_exposed_keys().then_some("--insecure"));
    }
    arguments.extend(extra_arguments);
    Ok(ChildSpec {
        arguments: arguments.into_iter().map(str::to_owned).collect(),
        log: folder.join(format!("{name}.log")),
        name: name.to_owned(),
        variables: Vec::new(),
        niceness: 0,
    })
}
