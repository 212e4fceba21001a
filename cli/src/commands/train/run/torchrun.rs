//! Interprets torchrun's flags: validates their values, and decides how the nodes find each other.

use std::path::PathBuf;
use std::time::Duration;

use muster_local::tasks::DEFAULT_JOIN_TIMEOUT;
use muster_local::tasks::nodes::NodeOptions;
use muster_program::log_files::{LogFiles, Streams};

use super::flags::Flags;
use super::program::{ProgramKind, sanitize_name};
use super::ranks::{NumRanks, parse_range};
use crate::failure::Failure;

const MAX_NODES: u32 = 10_000;

/// The validated torchrun options.
#[derive(Debug, PartialEq)]
pub(super) struct Torchrun {
    pub(super) nproc_per_node: Option<NumRanks>,
    pub(super) launchers: Launchers,
    /// The `join_timeout` of Slurm tasks and `--hosts`.
    pub(super) join_timeout: Duration,
    pub(super) max_restarts: u32,
    pub(super) shutdown_timeout_s: Option<u32>,
    pub(super) kind: ProgramKind,
    pub(super) run_id: Option<String>,
    pub(super) role: Option<String>,
    pub(super) local_ranks: Vec<u32>,
    log_dir: Option<PathBuf>,
    redirects: Streams,
    tee: Streams,
    /// Notes about options that have no effect.
    pub(super) notes: Vec<String>,
}

/// The launcher processes that take part in a job.
#[derive(Debug, PartialEq)]
pub(super) enum Launchers {
    /// Only this process, even in a Slurm step.
    Single,
    /// The tasks of the Slurm step or of `--hosts`, if any.
    Tasks,
    /// One launcher per node, as with torchrun.
    Nodes(NodeOptions),
}

impl Torchrun {
    /// Validates the flags. `has_hosts` means that `--hosts` is given.
    pub(super) fn from_flags(mut flags: Flags, has_hosts: bool) -> Result<Self, String> {
        if has_hosts || flags.is_given("nnodes") {
            flags.discard_default("standalone");
        }
        if has_hosts || flags.is_enabled("standalone")? {
            flags.discard_default("nnodes");
        }
        let mut notes = flags.notes()?;
        let launchers = launchers(&flags, &mut notes)?;
        if has_hosts && launchers != Launchers::Tasks {
            let message = "--hosts starts the other nodes itself; remove --nnodes and --standalone";
            return Err(message.to_owned());
        }
        let kind = match ["run-path", "module", "no-python"].map(|name| flags.is_enabled(name)) {
            [Ok(true), ..] => ProgramKind::Script,
            [_, Ok(true), Ok(true)] => {
                return Err("--module needs Python; remove --no-python".to_owned());
            }
            [_, Ok(true), _] => ProgramKind::Module,
            [.., Ok(true)] => ProgramKind::Executable,
            _ => ProgramKind::Detect,
        };
        let local_ranks = flags.text("local-ranks-filter").into_iter();
        let local_ranks = local_ranks.flat_map(|ranks| ranks.split(','));
        let local_ranks = local_ranks.map(|rank| rank.trim().parse());
        let local_ranks = local_ranks.collect::<Result<_, _>>().map_err(|_| {
            flags.invalid("local-ranks-filter", "expected local ranks, such as 0,1")
        })?;
        Ok(Self {
            nproc_per_node: flags.value("nproc-per-node")?,
            launchers,
            join_timeout: task_join_timeout(&flags).unwrap_or(DEFAULT_JOIN_TIMEOUT),
            max_restarts: flags.number("max-restarts", 1_000_000)?.unwrap_or(3),
            shutdown_timeout_s: flags.number("shutdown-timeout", 86_400)?,
            kind,
            run_id: flags.value("rdzv-id")?,
            role: flags.value("role")?,
            local_ranks,
            log_dir: flags.value("log-dir")?,
            redirects: flags.value("redirects")?.unwrap_or_default(),
            tee: flags.value("tee")?.unwrap_or_default(),
            notes,
        })
    }

    /// Creates this run's log directory, if the options need one.
    pub(super) fn create_log_files(&self) -> Result<Option<LogFiles>, Failure> {
        let (parent, prefix) = match &self.log_dir {
            // As in torchrun, `/dev/null` disables log files.
            Some(folder) if folder.as_os_str() == "/dev/null" => return Ok(None),
            Some(folder) => (folder.clone(), self.run_id.as_deref().unwrap_or("none")),
            None if self.redirects.is_empty() && self.tee.is_empty() => return Ok(None),
            None => (std::env::temp_dir(), "torchelastic"),
        };
        let create = || {
            std::fs::create_dir_all(&parent)?;
            let prefix = format!("{}_", sanitize_name(prefix));
            let folder = tempfile::Builder::new().prefix(&prefix).tempdir_in(&parent);
            std::path::absolute(folder?.keep())
        };
        let folder = create().map_err(|error| {
            let parent = parent.display();
            Failure::bad_input(format!("{parent}: {error}; choose another --log-dir"))
        })?;
        Ok(Some(LogFiles {
            folder,
            redirects: self.redirects.clone(),
            tee: self.tee.clone(),
        }))
    }
}

fn launchers(flags: &Flags, notes: &mut Vec<String>) -> Result<Launchers, String> {
    let nnodes = flags.text("nnodes").map(|text| {
        let range = parse_range(text).filter(|(_, max)| *max <= MAX_NODES);
        let expected = format!("expected a number from 1 to {MAX_NODES}, or MIN:MAX");
        range.ok_or_else(|| flags.invalid("nnodes", expected))
    });
    let nnodes = nnodes.transpose()?;
    let (min, max) = nnodes.unwrap_or((1, 1));
    if flags.is_enabled("standalone")? {
        return match max {
            1 => Ok(Launchers::Single),
            _ => Err(flags.invalid("nnodes", "--standalone runs on one node; remove it")),
        };
    }
    let is_static = match flags.text("rdzv-backend") {
        None | Some("static") => true,
        Some("c10d") => false,
        Some(_) => return Err(flags.invalid("rdzv-backend", "expected static or c10d")),
    };
    let rank = flags.number("node-rank", MAX_NODES)?;
    let is_overridden = max == 1 && flags.is_given("nnodes") && !flags.is_given("node-rank");
    if is_static && rank >= Some(max) && !is_overridden {
        let expected = format!("expected less than --nnodes, which is {max}");
        return Err(flags.invalid("node-rank", expected));
    }
    if max == 1 {
        if flags.text("master-port").is_some() {
            let source = flags.source("master-port");
            notes.push(format!(
                "{source} has no effect: MASTER_PORT is a free port"
            ));
        }
        return Ok(nnodes.map_or(Launchers::Tasks, |_| Launchers::Single));
    }
    if !is_static && rank > Some(0) {
        let source = flags.source("node-rank");
        notes.push(format!(
            "{source} has no effect: c10d numbers the nodes as they arrive"
        ));
    }
    let (host, port) = endpoint(flags, is_static)?;
    let mut options = NodeOptions {
        min,
        max,
        rank: is_static.then(|| rank.unwrap_or(0)),
        is_host: None,
        host,
        port,
        local_address: flags.value("local-addr")?,
        join_timeout: DEFAULT_JOIN_TIMEOUT,
        last_call_timeout: Duration::from_secs(30),
    };
    configure(&mut options, flags, notes)?;
    Ok(Launchers::Nodes(options))
}

/// Returns the rendezvous endpoint: the host and port of node 0.
fn endpoint(flags: &Flags, is_static: bool) -> Result<(String, u16), String> {
    let parse_port = |name, text: &str| {
        let port = text.parse().ok().filter(|port: &u16| *port > 0);
        port.ok_or_else(|| flags.invalid(name, "several nodes need a port from 1 to 65535"))
    };
    let default_port = if is_static { 29500 } else { 29400 };
    let is_overridden = flags.is_given("master-addr") && !flags.is_given("rdzv-endpoint");
    let (host, port) = match flags.text("rdzv-endpoint").filter(|_| !is_overridden) {
        Some(text) => match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
            Some((host, port)) => (host, parse_port("rdzv-endpoint", port)?),
            None => (text, default_port),
        },
        None => {
            let port = flags.text("master-port");
            let port = port.map_or(Ok(default_port), |port| parse_port("master-port", port))?;
            (flags.text("master-addr").unwrap_or("127.0.0.1"), port)
        }
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "._:-".contains(c);
    if host.is_empty() || !host.chars().all(is_valid) {
        return Err(format!(
            "{host:?} is not a host name or address; check --rdzv-endpoint or --master-addr"
        ));
    }
    Ok((host.to_owned(), port))
}

/// Returns the only entry of `--rdzv-conf` that applies without `--nnodes`.
fn task_join_timeout(flags: &Flags) -> Option<Duration> {
    let mut entries = flags.text("rdzv-conf")?.rsplit(',');
    let seconds = entries.find_map(|entry| entry.trim().strip_prefix("join_timeout="))?;
    Some(Duration::from_secs(seconds.parse::<u32>().ok()?.into()))
}

/// Applies `--rdzv-conf`.
fn configure(
    options: &mut NodeOptions,
    flags: &Flags,
    notes: &mut Vec<String>,
) -> Result<(), String> {
    let entries = flags.text("rdzv-conf").into_iter();
    for entry in entries.flat_map(|text| text.split(',')) {
        let invalid = |reason: String| flags.invalid("rdzv-conf", reason);
        let entry = entry.split_once('=');
        let (key, value) = entry.ok_or_else(|| invalid("expected KEY=VALUE,...".to_owned()))?;
        let key = key.trim();
        let value = value.trim().to_lowercase();
        let seconds = || {
            let seconds = value.parse::<u32>().map(u64::from).map(Duration::from_secs);
            seconds.map_err(|_| invalid(format!("expected whole seconds for {key}")))
        };
        match (key, value.as_str()) {
            ("join_timeout" | "timeout", _) => options.join_timeout = seconds()?,
            ("last_call_timeout", _) => options.last_call_timeout = seconds()?,
            ("is_host", "1" | "true" | "t" | "yes" | "y") => options.is_host = Some(true),
            ("is_host", "0" | "false" | "f" | "no" | "n") => options.is_host = Some(false),
            ("is_host", _) => return Err(invalid("expected true or false for is_host".to_owned())),
            _ => notes.push(format!(
                "{}: {key} has no effect",
                flags.source("rdzv-conf")
            )),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
