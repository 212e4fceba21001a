//! Argument parsers shared by several commands: numbers, addresses and sizes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use muster_cluster::job::spec::CheckpointInterval;
use muster_cluster::quantity::parse_duration_ms;

use crate::failure::Failure;

/// The headings of the help, which group options by who needs them.
pub(crate) mod heading {
    pub(crate) const MANAGED: &str = "With muster.Run, an adapter or --adapt";
    pub(crate) const SCRIPTS: &str = "For scripts that save their own checkpoints";
    pub(crate) const GROUPS: &str = "For sharded models";
    pub(crate) const ENVIRONMENT: &str = "For the program's environment";
    pub(crate) const MACHINES: &str = "On several machines";
}

/// The default port of a coordinator.
pub(crate) const DEFAULT_PORT: u16 = 4600;

/// Parses a number whose type excludes zero.
pub(crate) fn parse_nonzero<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    let number = text.parse().ok();
    number.ok_or_else(|| "expected an integer of at least 1".to_owned())
}

/// Parses a positive duration, as in a job file.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse_duration_ms(text) {
        Ok(ms @ 1..) => Ok(Duration::from_millis(ms)),
        _ => Err("expected a positive duration, such as 500ms, 2s or 1h30m".to_owned()),
    }
}

/// Validates a value for the job key `checkpoint.every`.
pub(crate) fn parse_checkpoint_interval(text: &str) -> Result<String, &'static str> {
    text.parse::<CheckpointInterval>().map(|_| text.to_owned())
}

/// Parses the number of coordinators in a group.
pub(crate) fn parse_group_size(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(number @ (1 | 3 | 5)) => Ok(number),
        _ => Err("expected 1, 3 or 5 (a majority of the coordinators must be running)".to_owned()),
    }
}

/// Validates a `HOST:PORT` address to connect to or listen on.
pub(crate) fn parse_address(text: &str) -> Result<String, String> {
    muster_proto::address::endpoint(text)?;
    Ok(text.to_owned())
}

/// Parses one `ID=HOST:PORT` entry of `--peers`.
pub(crate) fn parse_member(text: &str) -> Result<(u64, String), String> {
    let expected = "expected NUMBER=HOST:PORT, such as 1=10.0.0.1:4600";
    let (id, address) = text.split_once('=').ok_or(expected)?;
    let id = id.parse().ok().filter(|id| *id > 0);
    let id =
        id.ok_or_else(|| format!("{text}: the member number must be at least 1; {expected}"))?;
    muster_proto::address::endpoint(address)?;
    Ok((id, address.to_owned()))
}

/// Returns the addresses in --peers, keyed by member number.
pub(crate) fn peer_map(members: Vec<(u64, String)>) -> Result<BTreeMap<u64, String>, Failure> {
    let mut peers = BTreeMap::new();
    for (id, address) in members {
        if let Some(other) = peers.insert(id, address.clone()) {
            return Err(Failure::bad_input(format!(
                "--peers: {other} and {address} are both member {id}; member numbers must \
                 be unique"
            )));
        }
    }
    Ok(peers)
}

/// Whether a file name has this extension, in any case.
pub(crate) fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension()
        .is_some_and(|actual| actual.eq_ignore_ascii_case(extension))
}

/// Parses a size such as `16GB`, `1.5 GiB` or `10Gbit/s` into bytes.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let text = text.trim().trim_end_matches("/s");
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let factor = unit.split_at_checked(1).and_then(|(prefix, rest)| {
        let power = 1 + "KMGT".find(&prefix.to_uppercase())? as i32;
        match rest {
            "" | "B" => Some(1000f64.powi(power)),
            "i" | "iB" => Some(1024f64.powi(power)),
            "bit" | "bps" => Some(1000f64.powi(power) / 8.0),
            _ => None,
        }
    });
    let size = number
        .trim()
        .parse::<f64>()
        .ok()
        .zip(factor)
        .map(|(number, factor)| number * factor);
    let size = size
        .filter(|size| (1e3..=1e15).contains(size))
        .map(|size| size as u64);
    size.ok_or_else(|| {
        "expected a size from 1kB to 1000TB with its unit, such as 16GB, 512MiB or 10Gbit"
            .to_owned()
    })
}

/// The variable that stands for `--insecure`.
pub(crate) const INSECURE_ENV_VAR: &str = "MUSTER_INSECURE";

/// Parses the variable of a flag. An unknown value must not turn the flag on.
pub(crate) fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" => Ok(true),
        "" | "0" | "false" | "no" => Ok(false),
        _ => Err("expected 1 or 0"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_with_units() {
        for (text, bytes) in [
            ("16GB", 16_000_000_000),
            ("1.5 GiB", 3 << 29),
            ("1Gbit/s", 125_000_000),
            ("2m", 2_000_000),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "16", "GB", "-1GB", "0GB", "1Gb", "NaN", "1é", "9999TB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
