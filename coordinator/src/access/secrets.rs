//! The secrets of jobs. They are encrypted before they reach the log, and decrypted only for a
//! worker's TLS connection.

use std::collections::BTreeMap;

use muster_cluster::access::JobSecrets;
use muster_proto::v1;
use tonic::Status;

use super::gate::Gate;
use super::join::internal;
use super::principal::Principal;

/// The maximum number and total size of a job's secrets. They are part of every assignment.
const MAX_SECRETS: usize = 256;
const MAX_BYTES: usize = 64 << 10;

/// Returns a new key for `job`, together with its encrypted secrets.
pub(crate) fn seal(
    gate: Option<&Gate>,
    job: &str,
    values: BTreeMap<String, Vec<u8>>,
) -> Result<JobSecrets, Status> {
    let mut secrets = JobSecrets {
        key: Some(muster_security::random().map_err(internal)?),
        sealed: BTreeMap::new(),
    };
    if values.is_empty() {
        return Ok(secrets);
    }
    let gate = gate.filter(|gate| !gate.allows_plaintext);
    let key = gate.and_then(|gate| gate.keyring.sealing_key()).ok_or_else(|| {
        Status::failed_precondition(
            "secrets require a coordinator that runs with --secure and without --allow-plaintext",
        )
    })?;
    check(&values).map_err(Status::invalid_argument)?;
    for (name, value) in values {
        let sealed = key.seal(&format!("{job}/{name}"), &value);
        secrets.sealed.insert(name, sealed.map_err(internal)?);
    }
    Ok(secrets)
}

fn check(values: &BTreeMap<String, Vec<u8>>) -> Result<(), String> {
    let num_bytes: usize = values
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if num_bytes > MAX_BYTES || values.len() > MAX_SECRETS {
        return Err(format!(
            "a job can have {MAX_SECRETS} secrets of {MAX_BYTES} bytes in all, and this one has {} of \
             {num_bytes} bytes; pass large values as files that only you can read",
            values.len()
        ));
    }
    for (name, value) in values {
        let is_variable = name.starts_with(|c: char| !c.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        // The name is not shown, because it may be a value that was passed by mistake.
        if !is_variable || name.starts_with("MUSTER_") {
            return Err(
                "a secret's name must consist of letters, digits and '_', and must not \
                        start with a digit or MUSTER_"
                    .to_owned(),
            );
        }
        if value.is_empty() || value.contains(&0) {
            return Err(format!("secret {name} is empty or contains a NUL byte"));
        }
    }
    Ok(())
}

/// Decrypts the secrets in an assignment for a worker. If that is impossible, the assignment gets
/// the reason instead, so that the job never runs without them.
pub(crate) fn open(gate: Option<&Gate>, worker: &Principal, assignment: &mut v1::Assignment) {
    if assignment.secrets.is_empty() {
        return;
    }
    let sealed = std::mem::take(&mut assignment.secrets);
    let Some(gate) = gate.filter(|_| worker.identity().is_some()) else {
        assignment.secrets_error =
            "the job has secrets, and this worker is not connected over TLS; start it with --token"
                .to_owned();
        return;
    };
    let key = gate.keyring.sealing_key();
    let opened = sealed.into_iter().map(|(name, sealed)| {
        let value = key
            .as_ref()?
            .open(&format!("{}/{name}", assignment.job), &sealed)?;
        Some((name, value))
    });
    match opened.collect() {
        Some(values) => assignment.secrets = values,
        None => {
            assignment.secrets_error = "the job's secrets were encrypted with a key that the \
                                        coordinators no longer have; submit it again with --secret"
                .to_owned();
        }
    }
}
