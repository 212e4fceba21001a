//! Carries one connection to a loopback port, provided that only the job's processes listen there.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use muster_program::keeper::children;
use muster_proto::v1;
use rustix::process::Pid;
use v1::exec_input::Input;
use v1::exec_output::Output;

use super::link::{self, Event, Link};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN_STATE: &str = "0A";

pub(super) fn forward(link: &Link, port: u16, job_pids: &[i32]) -> anyhow::Result<()> {
    let mut writer = connect(port, job_pids)?;
    writer.set_nodelay(true)?;
    let reader = writer.try_clone()?;
    link::send(Output::Started(v1::ExecStarted::default()))?;
    link.spawn("output", move || {
        link::copy(reader, Output::Data)?;
        link::send(Output::EndOfData(v1::EndOfData {}))?;
        Ok(Event::Copied)
    })?;
    link.spawn("input", move || {
        // A server may close its socket early. Its reply must still be delivered.
        while let Some(Input::Data(data)) = link::receive()
            && writer.write_all(&data).is_ok()
        {}
        let _ = writer.shutdown(Shutdown::Write);
        Ok(Event::Copied)
    })?;
    link.next()?;
    link.next().map(drop)
}

fn connect(port: u16, job_pids: &[i32]) -> anyhow::Result<TcpStream> {
    let mut failure = anyhow!(
        "no process of this job listens on port {port}; start the server in the job, on localhost"
    );
    let table = socket_table()?;
    let own = open_files(job_pids);
    for address in [
        IpAddr::from(Ipv4Addr::LOCALHOST),
        Ipv6Addr::LOCALHOST.into(),
    ] {
        let sockets = listeners(&table, address, port);
        if sockets.is_empty() || !sockets.is_subset(&own) {
            continue;
        }
        match TcpStream::connect_timeout(&(address, port).into(), CONNECT_TIMEOUT) {
            // Another process may have taken the port since the check. No listener may be left,
            // because some servers accept only one connection.
            Ok(stream) if listeners(&socket_table()?, address, port).is_subset(&own) => {
                return Ok(stream);
            }
            Ok(_) => {}
            Err(error) => failure = anyhow!("cannot connect to port {port}: {error}"),
        }
    }
    Err(failure)
}

/// Returns the kernel's list of TCP sockets, for IPv4 and IPv6.
fn socket_table() -> anyhow::Result<String> {
    let ipv4 = fs::read_to_string("/proc/net/tcp").context("cannot read /proc/net/tcp")?;
    match fs::read_to_string("/proc/net/tcp6") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ipv4),
        ipv6 => Ok([ipv4, ipv6.context("cannot read /proc/net/tcp6")?].concat()),
    }
}

/// Returns the sockets that could accept a connection to `target`, named as in `/proc/PID/fd`.
fn listeners(table: &str, target: IpAddr, port: u16) -> BTreeSet<PathBuf> {
    let sockets = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, bound_port) = fields.get(1)?.split_once(':')?;
        if *fields.get(3)? != LISTEN_STATE || u16::from_str_radix(bound_port, 16) != Ok(port) {
            return None;
        }
        let address = parse_address(address)?;
        let inode = fields.get(9)?;
        // The IPv6 wildcard usually covers IPv4 too.
        let is_wildcard = address.is_unspecified() && (address.is_ipv6() || target.is_ipv4());
        (is_wildcard || address == target).then(|| PathBuf::from(format!("socket:[{inode}]")))
    });
    sockets.collect()
}

/// Parses an address that is written as native-endian 32-bit words in hex.
fn parse_address(hex: &str) -> Option<IpAddr> {
    let mut bytes: Vec<u8> = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    match <[u8; 4]>::try_from(bytes) {
        Ok(ipv4) => Some(ipv4.into()),
        Err(bytes) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical()),
    }
}

/// Returns the files and sockets that some processes and their descendants have open.
fn open_files(roots: &[i32]) -> BTreeSet<PathBuf> {
    let mut pending: Vec<Pid> = roots.iter().copied().filter_map(Pid::from_raw).collect();
    let mut files = BTreeSet::new();
    while let Some(pid) = pending.pop() {
        let entries = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid()));
        let entries = entries.into_iter().flatten().flatten();
        files.extend(entries.filter_map(|entry| fs::read_link(entry.path()).ok()));
        pending.extend(children(pid));
    }
    files
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn port_is_reached_only_if_the_job_listens_on_localhost() {
        let job = [rustix::process::getpid().as_raw_pid()];
        for (host, is_reached) in [
            ("127.0.0.1", true),
            ("0.0.0.0", true),
            ("127.0.0.2", false),
            ("::1", true),
            ("::", true),
            ("::ffff:127.0.0.1", true),
        ] {
            let Ok(server) = TcpListener::bind((host, 0)) else {
                assert!(host.contains(':'), "only IPv6 may be unavailable");
                continue;
            };
            let port = server.local_addr().unwrap().port();
            assert_eq!(connect(port, &job).is_ok(), is_reached, "{host}");
            assert!(connect(port, &[]).is_err(), "{host}");
        }
    }
}
