//! The rank's listener, and the transport settings read from the worker's environment.

use std::io;
use std::net::IpAddr;

use muster_collective::tcp::Listener;
use muster_rank_engine::RankError;

/// Binds the listener on which other ranks reach this one.
pub(crate) fn listen(host: IpAddr, is_encrypted: bool) -> Result<Listener, RankError> {
    let listener = Listener::bind(host).map_err(|error| cannot_listen(host, &error))?;
    let mut listener = listener.with_encryption(is_encrypted);
    if env_flag("MUSTER_SHARED_MEMORY")? == Some(false) {
        listener = listener.without_shared_memory();
    }
    if let Some(number) = env_value("MUSTER_STREAMS", "a number from 1 to 255", |text| {
        text.parse().ok()
    })? {
        listener = listener.with_streams(number);
    }
    Ok(listener)
}

/// Classifies a failure to listen on `host`. That address was either set by the user or detected
/// when the worker started. If the machine no longer has the address, the job continues on other
/// machines.
pub(crate) fn cannot_listen(host: IpAddr, error: &io::Error) -> RankError {
    if error.kind() != io::ErrorKind::AddrNotAvailable {
        return RankError::Fault(format!("ranks cannot listen on {host}: {error}"));
    }
    RankError::HostUnusable(format!(
        "ranks cannot listen on {host}, the address of their worker: {error}; if this machine \
         does not have that address any more, restart the worker"
    ))
}

/// Returns whether reductions start during the backward pass, or `None` to let the rank decide.
pub(crate) fn overlap() -> Result<Option<bool>, RankError> {
    env_flag("MUSTER_OVERLAP")
}

fn env_flag(name: &str) -> Result<Option<bool>, RankError> {
    env_value(name, "on or off", |text| match text {
        "on" | "1" | "true" => Some(true),
        "off" | "0" | "false" => Some(false),
        _ => None,
    })
}

fn env_value<T>(
    name: &str,
    expected: &str,
    parse_value: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, RankError> {
    let Some(text) = std::env::var_os(name).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let invalid = || {
        RankError::Failed(format!(
            "{name} is {text:?} on this worker; set it to {expected}, or unset it"
        ))
    };
    text.to_str()
        .and_then(parse_value)
        .map(Some)
        .ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_address_excludes_the_machine_without_failing_the_job() {
        let error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        let rank_error = cannot_listen([10, 0, 0, 7].into(), &error);
        let RankError::HostUnusable(reason) = rank_error else {
            panic!("{rank_error:?}");
        };
        assert!(
            reason.starts_with("ranks cannot listen on 10.0.0.7, "),
            "{reason}"
        );
    }
}
