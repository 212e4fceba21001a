//! Decides which users' jobs a worker accepts, and under which Unix account each job runs.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use crate::account::Account;
use crate::options::RunAs;

/// The lowest uid of a person's account, unless `/etc/login.defs` sets `UID_MIN`.
const DEFAULT_MIN_UID: u32 = 1000;

/// The uid of `nobody`, which system services share.
const NOBODY_UID: u32 = 65_534;

/// The time limit for a directory service to look up an account.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The separation between a worker and its jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// All users' jobs run under the worker's account.
    None,
    /// Only this user's jobs are accepted. They run under the worker's account.
    SingleUser(String),
    /// Each job runs under its owner's account, whose uid is at least `min_uid`.
    PerOwner { min_uid: u32 },
    /// All users' jobs run under this account.
    Shared(Account),
}

/// The reason why a process is not started.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// Another attempt may succeed.
    Temporary(String),
    /// The job cannot run on this machine until someone follows the advice in the text.
    Permanent(String),
    /// Another attempt may succeed once files have been deleted.
    DiskFull(String),
}

impl Refusal {
    pub(crate) fn into_reason(self) -> String {
        let (Self::Temporary(reason) | Self::Permanent(reason) | Self::DiskFull(reason)) = self;
        reason
    }
}

impl From<std::io::Error> for Refusal {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::StorageFull => Self::DiskFull(error.to_string()),
            _ => Self::Temporary(error.to_string()),
        }
    }
}

impl Isolation {
    /// Returns the isolation for a worker with the state directory `state`.
    ///
    /// # Errors
    /// Returns the problem and its remedy if this process cannot provide what `run_as` asks for.
    pub(crate) fn new(
        run_as: Option<&RunAs>,
        is_secure: bool,
        state: &Path,
    ) -> Result<Self, String> {
        let default = if is_secure {
            RunAs::Owner
        } else {
            RunAs::Worker
        };
        let is_root = rustix::process::geteuid().is_root();
        match run_as.unwrap_or(&default) {
            RunAs::Worker => Ok(Self::None),
            RunAs::Owner if is_root => {
                check_only_root_can_change(state)?;
                let definitions = std::fs::read_to_string("/etc/login.defs").unwrap_or_default();
                let min_uid = parse_min_uid(&definitions);
                Ok(Self::PerOwner { min_uid })
            }
            RunAs::Owner => {
                let name = Account::current_name().map_err(|error| lookup_failed(&error))?;
                let name = name.ok_or(
                    "this worker's uid has no user name, so no job belongs to its user; pass \
                     --run-as worker to run all users' jobs under this uid",
                )?;
                tracing::info!(
                    "accepting only the jobs of {name}, because this worker is not root"
                );
                Ok(Self::SingleUser(name))
            }
            RunAs::Account(name) => {
                let account = Account::by_name(name).map_err(|error| lookup_failed(&error))?;
                match account {
                    None => Err(format!(
                        "this machine has no account {name:?}; expected owner, worker or the name \
                         of an account"
                    )),
                    Some(account) if account.uid == 0 || account.is_current() => Err(format!(
                        "{name} has the worker's privileges; pass --run-as worker if you trust \
                         all users with them"
                    )),
                    Some(_) if !is_root => Err(format!(
                        "only root can start jobs as {name}; start the worker as root"
                    )),
                    Some(account) => {
                        check_only_root_can_change(state)?;
                        Ok(Self::Shared(account))
                    }
                }
            }
        }
    }

    /// Returns the only user whose jobs the worker accepts, if there is such a restriction.
    pub(crate) fn only_owner(&self) -> Option<String> {
        match self {
            Self::SingleUser(name) => Some(name.clone()),
            _ => None,
        }
    }

    /// Returns the account for a job of `owner`, or `None` for the worker's own.
    ///
    /// # Errors
    /// Returns the reason if the job must not start.
    pub(crate) async fn account_for(&self, owner: &str) -> Result<Option<Account>, Refusal> {
        let min_uid = match self {
            Self::None => return Ok(None),
            Self::SingleUser(name) if name == owner => return Ok(None),
            Self::SingleUser(name) => {
                return Err(Refusal::Permanent(format!(
                    "the worker is not root, so it runs only the jobs of {name}; start it as \
                     root, or with --run-as worker"
                )));
            }
            Self::Shared(account) => return Ok(Some(account.clone())),
            Self::PerOwner { min_uid } => *min_uid,
        };
        let name = owner.to_owned();
        let lookup = crate::task::spawn_blocking(move || Account::by_name(&name));
        let account = async { tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await?? }.await;
        let account = account.map_err(|error| Refusal::Temporary(lookup_failed(&error)))?;
        match account {
            None => Err(Refusal::Permanent(format!(
                "the worker's machine has no account {owner:?} for the job's owner; create that \
                 account, or start the worker with --run-as ACCOUNT"
            ))),
            Some(Account { uid, .. }) if uid < min_uid || uid == NOBODY_UID => {
                Err(Refusal::Permanent(format!(
                    "the job's owner {owner} is a system account (uid {uid}) on the worker's \
                     machine; submit as an ordinary user, or start the worker with --run-as \
                     ACCOUNT or --run-as worker"
                )))
            }
            account => Ok(account),
        }
    }
}

fn lookup_failed(error: &std::io::Error) -> String {
    format!("cannot read this machine's user database: {error}")
}

/// Returns `UID_MIN` from the text of login.defs(5). The result is never root's uid.
fn parse_min_uid(definitions: &str) -> u32 {
    let mut lines = definitions.lines();
    let value = lines.find_map(|line| line.trim().strip_prefix("UID_MIN")?.trim().parse().ok());
    value.unwrap_or(DEFAULT_MIN_UID).max(1)
}

/// Checks that no job can replace a part of the state directory's path, and so redirect the files
/// that root writes there.
fn check_only_root_can_change(state: &Path) -> Result<(), String> {
    const STICKY: u32 = 0o1000;
    let failed = |error| format!("cannot inspect {}: {error}", state.display());
    let given = std::path::absolute(state).map_err(failed)?;
    let resolved = state.canonicalize().map_err(failed)?;
    for folder in given.ancestors().chain(resolved.ancestors()) {
        let metadata = folder.symlink_metadata().map_err(failed)?;
        let write_bits = if metadata.gid() == 0 { 0o002 } else { 0o022 };
        // In a sticky parent such as /tmp, users cannot replace root's entries.
        let is_protected = metadata.is_symlink()
            || metadata.mode() & write_bits == 0
            || metadata.mode() & STICKY != 0 && folder != resolved;
        if metadata.uid() != 0 || !is_protected {
            return Err(format!(
                "users other than root can change {}, so their jobs could take over this worker; \
                 pass a --state directory that only root can change, such as /var/lib/muster-worker",
                folder.display()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn jobs_never_run_as_root_or_as_an_unknown_user_by_default() {
        let per_owner = Isolation::PerOwner { min_uid: 1 };
        let single_user = Isolation::SingleUser("ann".to_owned());
        let cases = [
            (&per_owner, "root", "system account (uid 0)"),
            (&per_owner, "", "has no account"),
            (&single_user, "ben", "only the jobs of ann"),
        ];
        for (isolation, owner, expected) in cases {
            let result = isolation.account_for(owner).await;
            let is_refused =
                matches!(&result, Err(Refusal::Permanent(reason)) if reason.contains(expected));
            assert!(is_refused, "{owner:?}: {result:?}");
        }
        assert_eq!(single_user.account_for("ann").await, Ok(None));
    }

    #[test]
    fn minimum_uid_comes_from_the_login_definitions() {
        assert_eq!(
            parse_min_uid("#UID_MIN 1\nSYS_UID_MIN 100\nUID_MIN\t 500\n"),
            500
        );
        assert_eq!(parse_min_uid("UID_MIN 0"), 1);
        assert_eq!(parse_min_uid(""), DEFAULT_MIN_UID);
    }

    #[test]
    fn state_directory_that_others_can_write_to_is_refused() {
        use std::os::unix::fs::PermissionsExt as _;
        let state = tempfile::tempdir().unwrap();
        std::fs::set_permissions(&state, std::fs::Permissions::from_mode(0o1777)).unwrap();
        let error = check_only_root_can_change(state.path()).unwrap_err();
        assert!(error.contains("pass a --state directory"), "{error}");
    }
}
