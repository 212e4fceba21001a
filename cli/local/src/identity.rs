//! The name and the secrets by which the launchers of a run know each other.

use muster_runs::failure::Failure;

/// The variable that holds a join token, or the shared secret of a run's launchers.
pub const TOKEN_ENV_VAR: &str = "MUSTER_TOKEN";

/// Returns the Slurm node name, or else the host name. One machine may have several Slurm nodes.
#[must_use]
pub fn machine_name() -> String {
    let slurm_name = std::env::var("SLURMD_NODENAME").ok();
    slurm_name
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| {
            let uname = rustix::system::uname();
            uname.nodename().to_string_lossy().into_owned()
        })
}

/// Returns 32 cryptographically random hex digits.
///
/// # Errors
/// Returns an error if the system provides no random numbers.
pub fn secret() -> Result<String, Failure> {
    Ok(hex::encode(muster_client::random_id()?))
}
