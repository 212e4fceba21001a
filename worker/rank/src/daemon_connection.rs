//! A rank's connections to its worker daemon: finding the daemon's current address, and
//! reconnecting. The daemon may restart while its ranks keep running.

use std::fs;
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use muster_proto::{frame, v1};
use muster_storage::ProcessStat;

/// The interval between attempts to reach a daemon.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A connection that lasts this long counts as accepted, since a daemon immediately disconnects
/// ranks that it does not know.
const ACCEPTED_AFTER: Duration = Duration::from_secs(1);

/// The information needed to connect to the daemon.
#[derive(Clone, Debug)]
pub(crate) struct DaemonEndpoint {
    /// The file to which each daemon writes its address.
    pub(crate) file: PathBuf,
    pub(crate) token: Vec<u8>,
    /// The time that a rank keeps running without a daemon.
    pub(crate) orphan_timeout: Duration,
}

/// The purpose of a rank's connection to the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    /// Carries directives and reports. `is_new` is set until the rank has received an assignment.
    Control { is_new: bool },
    /// Carries step records (metrics) and their acknowledgements.
    Bulk,
    /// Carries one request to the file store.
    Files,
}

impl DaemonEndpoint {
    /// Returns a handle that connects, and later reconnects, one channel.
    pub(crate) fn connections(&self, channel: Channel) -> Connections<'_> {
        Connections {
            endpoint: self,
            channel,
            since: Instant::now(),
            last_connected: None,
        }
    }

    /// Returns the first assignment and the connection that delivered it. Returns `None` if there
    /// is no worker or no assignment arrives. This can happen if the daemon crashed before it sent
    /// the assignment and the job has since finished.
    ///
    /// # Errors
    /// Returns an error if the worker sends a different message first.
    pub(crate) fn first_assignment(
        &self,
        key: &v1::RankKey,
    ) -> anyhow::Result<Option<(v1::Assignment, TcpStream)>> {
        let mut connections = self.connections(Channel::Control { is_new: true });
        while let Some(mut control) = connections.next(key) {
            control.set_read_timeout(Some(self.orphan_timeout))?;
            match frame::read::<v1::ToRank>(&mut control) {
                Ok(Some(v1::ToRank {
                    message: Some(v1::to_rank::Message::Assignment(assignment)),
                })) => {
                    control.set_read_timeout(None)?;
                    return Ok(Some((assignment, control)));
                }
                Ok(Some(other)) => {
                    anyhow::bail!("expected an assignment from the worker, but received {other:?}")
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let orphan_ms = self.orphan_timeout.as_millis();
                    tracing::error!("no assignment for {orphan_ms} ms; exiting");
                    return Ok(None);
                }
                // The daemon exited, and a new one may start.
                Ok(None) | Err(_) => {}
            }
        }
        Ok(None)
    }

    /// Connects to the current daemon, once.
    pub(crate) fn connect(&self, key: &v1::RankKey, channel: Channel) -> io::Result<TcpStream> {
        let daemon = self.running_daemon()?;
        let mut stream = TcpStream::connect(daemon.0)?;
        // If the same daemon is still running, no other user can have taken its port in between.
        if self.running_daemon()? != daemon {
            return Err(io::Error::other("the daemon was replaced"));
        }
        stream.set_nodelay(true)?;
        let hello = v1::RankHello {
            token: self.token.clone(),
            key: Some(key.clone()),
            bulk: channel == Channel::Bulk,
            is_new: channel == Channel::Control { is_new: true },
            is_for_files: channel == Channel::Files,
        };
        let hello = v1::FromRank {
            message: Some(v1::from_rank::Message::Hello(hello)),
        };
        stream.write_all(&frame::encode(&hello))?;
        Ok(stream)
    }

    /// Returns the daemon's address and pid after checking that the daemon is alive. An unrelated
    /// process may have reused the port of a dead daemon.
    fn running_daemon(&self) -> io::Result<(SocketAddr, u32)> {
        let text = fs::read_to_string(&self.file)?;
        let Some((address, pid, started)) = parse(&text) else {
            return Err(io::Error::other(format!(
                "invalid daemon address file: {text:?}"
            )));
        };
        let stat = ProcessStat::read(format!("/proc/{pid}"))?;
        if stat.start_time != started {
            return Err(io::Error::other(format!(
                "pid {pid} now belongs to a different process"
            )));
        }
        if stat.is_exiting {
            return Err(io::Error::other(format!("pid {pid} has exited")));
        }
        Ok((address, pid))
    }
}

/// Produces a new connection for one channel whenever the previous one has ended.
#[derive(Debug)]
pub(crate) struct Connections<'a> {
    endpoint: &'a DaemonEndpoint,
    channel: Channel,
    /// The start of the period in which no daemon has accepted the rank.
    since: Instant,
    /// The start time of the last connection.
    last_connected: Option<Instant>,
}

impl Connections<'_> {
    /// Connects and sends the rank's current key. Returns `None` if no daemon has accepted the rank
    /// within the orphan timeout.
    pub(crate) fn next(&mut self, key: &v1::RankKey) -> Option<TcpStream> {
        let endpoint = self.endpoint;
        let now = Instant::now();
        match self.last_connected {
            // The daemon disconnected immediately because it does not know the rank. Pause to avoid
            // a busy loop.
            Some(last_connected) if now.duration_since(last_connected) < ACCEPTED_AFTER => {
                self.wait_before_retry();
            }
            _ => self.since = now,
        }
        loop {
            let connected = endpoint.connect(key, self.channel);
            if self.since.elapsed() >= endpoint.orphan_timeout {
                let error = connected.err();
                let orphan_ms = endpoint.orphan_timeout.as_millis();
                tracing::error!(?error, "no worker for {orphan_ms} ms; exiting");
                return None;
            }
            match connected {
                Ok(stream) => {
                    self.last_connected = Some(Instant::now());
                    return Some(stream);
                }
                Err(_) => self.wait_before_retry(),
            }
        }
    }

    fn wait_before_retry(&self) {
        thread::sleep(POLL_INTERVAL.min(self.endpoint.orphan_timeout));
    }
}

/// Parses `<address> <process id> <process start time>`.
fn parse(text: &str) -> Option<(SocketAddr, u32, u64)> {
    let mut words = text.split_ascii_whitespace();
    let address = words.next()?.parse().ok()?;
    let pid = words.next()?.parse().ok()?;
    Some((address, pid, words.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::path::Path;

    fn endpoint(file: &Path, orphan_timeout: Duration) -> DaemonEndpoint {
        DaemonEndpoint {
            file: file.to_owned(),
            token: b"secret".to_vec(),
            orphan_timeout,
        }
    }

    fn own_start_time() -> u64 {
        ProcessStat::read("/proc/self").unwrap().start_time
    }

    /// Creates a fake daemon's listener and address file.
    fn daemon(name: &str) -> (PathBuf, TcpListener) {
        let file = std::env::temp_dir().join(format!("muster-{name}-{}", std::process::id()));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let text = format!("{address} {} {}\n", std::process::id(), own_start_time());
        fs::write(&file, text).unwrap();
        (file, listener)
    }

    #[test]
    fn rank_connects_to_a_restarted_daemon() {
        let file = std::env::temp_dir().join(format!("muster-daemon-{}", std::process::id()));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // The file initially names a daemon that has exited and whose port was reused.
        let unrelated = TcpListener::bind("127.0.0.1:0").unwrap();
        let text = format!(
            "{} {} 1\n",
            unrelated.local_addr().unwrap(),
            std::process::id()
        );
        fs::write(&file, text).unwrap();
        let rank_endpoint = endpoint(&file, Duration::from_secs(60));
        let key = v1::RankKey {
            job: "job".to_owned(),
            ..Default::default()
        };
        let rank_key = key.clone();
        let rank = thread::spawn(move || {
            let mut connections = rank_endpoint.connections(Channel::Control { is_new: true });
            connections.next(&rank_key)
        });
        thread::sleep(2 * POLL_INTERVAL);
        let text = format!("{address} {} {}\n", std::process::id(), own_start_time());
        fs::write(&file, text).unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        assert!(rank.join().unwrap().is_some());
        let hello = v1::RankHello {
            is_for_files: false,
            token: b"secret".to_vec(),
            key: Some(key),
            bulk: false,
            is_new: true,
        };
        assert_eq!(
            frame::read::<v1::FromRank>(&mut stream)
                .unwrap()
                .unwrap()
                .message,
            Some(v1::from_rank::Message::Hello(hello))
        );
        unrelated.set_nonblocking(true).unwrap();
        assert!(
            unrelated.accept().is_err(),
            "an unrelated process must not receive the token"
        );
        fs::remove_file(&file).unwrap();
    }

    #[test]
    fn rank_exits_if_its_assignment_was_lost() {
        let (file, listener) = daemon("lost");
        let rank_endpoint = endpoint(&file, Duration::from_millis(100));
        let rank = thread::spawn(move || rank_endpoint.first_assignment(&v1::RankKey::default()));
        // The daemon accepts the rank but sends nothing.
        let (_stream, _) = listener.accept().unwrap();
        assert!(rank.join().unwrap().unwrap().is_none());
        fs::remove_file(&file).unwrap();
    }

    #[test]
    fn port_of_a_zombie_daemon_is_not_trusted() {
        let (file, listener) = daemon("zombie");
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let pid = child.id();
        let address = listener.local_addr().unwrap();
        let stat = loop {
            let stat = ProcessStat::read(format!("/proc/{pid}")).unwrap();
            if stat.is_dead() {
                break stat;
            }
            thread::yield_now();
        };
        let started = stat.start_time;
        fs::write(&file, format!("{address} {pid} {started}\n")).unwrap();
        let connected =
            endpoint(&file, Duration::ZERO).connect(&v1::RankKey::default(), Channel::Bulk);
        assert!(connected.unwrap_err().to_string().ends_with("has exited"));
        child.wait().unwrap();
        fs::remove_file(&file).unwrap();
    }

    #[test]
    fn rank_without_a_daemon_times_out() {
        let missing_daemon = endpoint(Path::new("/nonexistent/daemon"), Duration::from_millis(1));
        let mut connections = missing_daemon.connections(Channel::Bulk);
        assert!(connections.next(&v1::RankKey::default()).is_none());
    }

    #[test]
    fn rank_that_is_always_rejected_times_out() {
        let (file, listener) = daemon("refused");
        let rank_endpoint = endpoint(&file, Duration::from_millis(300));
        let rank = thread::spawn(move || {
            let mut connections = rank_endpoint.connections(Channel::Bulk);
            let key = v1::RankKey::default();
            std::iter::from_fn(|| connections.next(&key)).count()
        });
        let mut num_accepted = 0;
        listener.set_nonblocking(true).unwrap();
        while !rank.is_finished() {
            match listener.accept() {
                Ok(_) => num_accepted += 1,
                Err(_) => thread::yield_now(),
            }
        }
        let num_connected = rank.join().unwrap();
        // Accept the connections that arrived after the last poll.
        while listener.accept().is_ok() {
            num_accepted += 1;
        }
        assert!(
            num_connected <= 4 && num_accepted >= num_connected,
            "{num_connected}, {num_accepted}"
        );
        fs::remove_file(&file).unwrap();
    }
}
