//! The extra steps that start a secure group: its members join with the founding token, and the
//! benchmark logs in as an admin. The benchmark's login is kept only in memory.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use muster_security::{Connector, JoinToken, Keyring};

use super::group::{POLL_INTERVAL, START_TIMEOUT};

const TOKEN_FILE: &str = "founding-token";

/// Returns the arguments that secure a member of the group in `folder`. The first member creates
/// the CA.
pub(super) fn arguments(index: usize, folder: &Path) -> Vec<String> {
    let mut arguments = vec!["--secure".to_owned()];
    if index > 0 {
        let token = folder.join(TOKEN_FILE).display().to_string();
        arguments.extend(["--token-file".to_owned(), token]);
    }
    arguments
}

/// Waits for the founding token and copies it to `folder`. The first member removes the original
/// once the others have joined, and they restart with the same arguments.
pub(super) async fn copy_founding_token(founder_data: &Path, folder: &Path) -> Result<(), String> {
    let original = Keyring::folder_in(founder_data).join(TOKEN_FILE);
    let start = Instant::now();
    while let Err(error) = std::fs::copy(&original, folder.join(TOKEN_FILE)) {
        if start.elapsed() > START_TIMEOUT {
            return Err(format!("{}: {error}", original.display()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Creates an admin's token with the first member's key, and logs in with it.
pub(super) async fn log_in(
    muster: &Path,
    founder_data: &Path,
    addresses: &[String],
) -> Result<Connector, String> {
    let output = Command::new(muster)
        .args(["token", "create", "--role", "admin", "--user", "bench"])
        .args(["--coordinator", &addresses.join(",")])
        .args(["--timeout", &START_TIMEOUT.as_secs().to_string()])
        .arg("--data")
        .arg(founder_data)
        .output()
        .map_err(|error| format!("{}: {error}", muster.display()))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(format!("cannot create a token: {}", reason.trim()));
    }
    let token: JoinToken = String::from_utf8_lossy(&output.stdout).parse()?;
    let login = muster_security::join(addresses, &token, None, START_TIMEOUT).await;
    let login = login.map_err(|error| error.to_string())?;
    Ok(Connector::with_login(login))
}
