//! Roles, and the identities that have them.

use std::fmt;
use std::str::FromStr;

/// The set of calls that an identity may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Reads every job and worker, and changes nothing.
    Viewer,
    /// Submits jobs, and reads and controls only its own.
    Submitter,
    /// Controls every job, the workers, the coordinators and the tokens.
    Admin,
    /// Reads jobs and workers, and adds, drains and removes workers.
    Autoscaler,
    /// Runs ranks under its own name.
    Worker,
    /// Takes part in the Raft group.
    Coordinator,
}

impl Role {
    /// Every role.
    pub const ALL: [Role; 6] = [
        Role::Viewer,
        Role::Submitter,
        Role::Admin,
        Role::Autoscaler,
        Role::Worker,
        Role::Coordinator,
    ];

    /// Returns the name used in commands, certificates and messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Submitter => "submitter",
            Role::Admin => "admin",
            Role::Autoscaler => "autoscaler",
            Role::Worker => "worker",
            Role::Coordinator => "coordinator",
        }
    }

    /// Whether the role belongs to a daemon rather than to a user.
    #[must_use]
    pub fn is_machine(self) -> bool {
        matches!(self, Role::Worker | Role::Coordinator)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let role = Role::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| {
            "expected viewer, submitter, admin, autoscaler, worker or coordinator".to_owned()
        })
    }
}

/// The identity behind a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actor {
    /// The calls that the actor may make.
    pub role: Role,
    /// A user name, a worker name or a member id.
    pub name: String,
}

impl Actor {
    /// Creates an actor. The name is not validated; see [`check_name`].
    pub fn new(role: Role, name: impl Into<String>) -> Self {
        let name = name.into();
        Self { role, name }
    }

    /// Returns the identity of the coordinator with this member id.
    #[must_use]
    pub fn coordinator(id: u64) -> Self {
        Self::new(Role::Coordinator, id.to_string())
    }

    /// Whether the job of `owner` is within the actor's reach. Only submitters are restricted.
    #[must_use]
    pub fn can_access_job_of(&self, owner: &str) -> bool {
        self.role != Role::Submitter || self.name == owner
    }

    /// Whether the actor could have submitted the job of `owner`.
    #[must_use]
    pub fn is_owner(&self, owner: &str) -> bool {
        matches!(self.role, Role::Submitter | Role::Admin) && self.name == owner
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role, self.name)
    }
}

/// Checks that a name is safe in a certificate, a terminal and an account lookup.
///
/// # Errors
/// Returns a message that states the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    if crate::ids::is_valid_user_name(name) {
        return Ok(());
    }
    let shown: String = name.chars().take(80).collect();
    Err(format!(
        "invalid name {shown:?}: expected 1 to 63 letters, digits, '_', '-', '.' or '@', starting \
         with a letter, a digit or '_'"
    ))
}
