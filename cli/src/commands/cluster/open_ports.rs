//! Decides whether a coordinator may serve callers without a login, and explains a secure one.

use std::net::SocketAddr;
use std::path::Path;

use muster_local::identity::machine_name;
use muster_security::Keyring;

use crate::failure::Failure;

/// Returns whether a coordinator that was given no option about security must become secure.
/// `dashboard` is its dashboard's address, if that is not on loopback.
///
/// # Errors
/// Returns an error if it would be open to the network, and securing it would lock out its users.
pub(super) fn needs_securing(
    data: &Path,
    listen: SocketAddr,
    dashboard: Option<SocketAddr>,
) -> Result<bool, Failure> {
    if Keyring::folder_in(data).exists() {
        return Ok(false);
    }
    if listen.ip().is_loopback() {
        return dashboard.map_or(Ok(false), |address| {
            Err(Failure::bad_input(format!(
                "--dashboard {address}: anyone on the network could read all jobs and their \
                 output; pass --secure to require a login, or --insecure"
            )))
        });
    }
    if muster_coordinator::has_data(data) {
        return Err(Failure::bad_input(format!(
            "the cluster in {} is open, so anyone who can reach {listen} could run commands on its \
             workers; pass --insecure or set MUSTER_INSECURE=1 to keep it so, or start to secure it \
             with --secure --allow-plaintext",
            data.display()
        )));
    }
    Ok(true)
}

/// Returns the commands with which machines and users join a new secure cluster at `listen`.
pub(super) fn first_steps(listen: SocketAddr) -> String {
    let address = if listen.ip().is_unspecified() {
        format!("{}:{}", machine_name(), listen.port())
    } else {
        listen.to_string()
    };
    // By default, a worker refuses the jobs of root, who would be the only user so far.
    let (option, note) = if rustix::process::geteuid().is_root() {
        (
            " --run-as worker",
            "Before you add users, restart the workers without --run-as worker, or all their jobs run as root.",
        )
    } else {
        (
            "",
            "Only a worker that runs as root takes the jobs of other users.",
        )
    };
    format!(
        "this cluster is secure. To add machines, create a token here, and start a worker on each:\n  \
         muster token create --role worker --uses 64\n  \
         MUSTER_TOKEN=TOKEN muster worker --join {address}{option}\n\
         {note}\n\
         To let a user log in:\n  \
         muster token create --role submitter --user NAME\n  \
         MUSTER_TOKEN=TOKEN muster login {address}"
    )
}
