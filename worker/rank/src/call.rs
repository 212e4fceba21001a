//! A follower's connection to one process's feed. A dedicated thread reads from it and reconnects
//! for as long as the connection is needed.

use std::io::{self, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::str::FromStr as _;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::ids::ProcessId;
use muster_rank_engine::control::{Event, ReceivedPart};
use muster_rank_engine::feed::Ask;
use muster_rank_engine::process::Lengths;
use muster_rank_engine::wire::PartHeader;

use crate::feed::FeedIdentity;
use crate::feed::wire::{self, Frame, Handshake, Kind, WireError};
use crate::shared::Shared;

/// The initial and maximum delay before reconnecting. The delay doubles after each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// The timeout for sending a request.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Line {
    stream: Option<TcpStream>,
    is_over: bool,
}

/// Maintains a connection to one process on a dedicated thread, until [`hang_up`](Self::hang_up).
#[derive(Debug)]
pub(crate) struct FeedClient {
    process: ProcessId,
    line: Mutex<Line>,
    over: Condvar,
}

impl FeedClient {
    /// Spawns the thread and starts connecting.
    pub(crate) fn start(
        process: ProcessId,
        address: String,
        identity: FeedIdentity,
        lengths: Lengths,
        shared: &Arc<Shared>,
    ) -> io::Result<Arc<Self>> {
        let call = Arc::new(Self {
            process,
            line: Mutex::new(Line::default()),
            over: Condvar::new(),
        });
        let (of_thread, shared) = (Arc::clone(&call), Arc::clone(shared));
        thread::Builder::new()
            .name("following".to_owned())
            .spawn(move || of_thread.run(&address, identity, lengths, &shared))?;
        Ok(call)
    }

    fn lock(&self) -> MutexGuard<'_, Line> {
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request. If the connection is lost, the request is dropped and the loss is reported
    /// as an event.
    pub(crate) fn ask(&self, ask: Ask) {
        if let Some(stream) = &self.lock().stream
            && Frame::Ask(ask).write(&mut &*stream).is_err()
        {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Closes the connection and stops reconnecting.
    pub(crate) fn hang_up(&self) {
        let mut line = self.lock();
        line.is_over = true;
        if let Some(stream) = &line.stream {
            let _ = stream.shutdown(Shutdown::Both);
        }
        self.over.notify_all();
    }

    /// Connects and reconnects until the client is closed.
    fn run(&self, address: &str, identity: FeedIdentity, lengths: Lengths, shared: &Shared) {
        let mut pause = FIRST_PAUSE;
        loop {
            let since = Instant::now();
            let mut is_level = false;
            let ended = self.connect(address, identity).and_then(|mut stream| {
                if shared.offer(Event::Reached(self.process)) {
                    let me = ProcessId(identity.process);
                    self.forward_events(&mut stream, me, lengths, shared, &mut is_level)
                } else {
                    Ok(())
                }
            });
            self.lock().stream = None;
            let reason = match ended {
                Ok(()) => "it closed the connection".to_owned(),
                Err(error) => describe_error(&error),
            };
            let event = Event::Lost(self.process, reason);
            if !shared.offer(event) {
                return;
            }
            // Back off, so that a follower that is repeatedly dropped for being slow requests the
            // state less often.
            if is_level || since.elapsed() > LONGEST_PAUSE {
                pause = FIRST_PAUSE;
            }
            if self.back_off(pause) {
                return;
            }
            pause = (2 * pause).min(LONGEST_PAUSE);
        }
    }

    /// Waits before the next attempt. Returns `true` if the client was closed.
    fn back_off(&self, pause: Duration) -> bool {
        let until = Instant::now() + pause;
        let mut line = self.lock();
        while !line.is_over {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let waited = self.over.wait_timeout(line, left);
            line = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        line.is_over
    }

    fn connect(&self, address: &str, identity: FeedIdentity) -> io::Result<TcpStream> {
        // Following is not urgent, so tolerate a brief stall of the other machine.
        let silence = 2 * identity.detect;
        let address = SocketAddr::from_str(address).map_err(io::Error::other)?;
        let mut stream = TcpStream::connect_timeout(&address, silence)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(silence))?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let hello = Handshake {
            kind: Kind::Hello,
            history: identity.history,
            from: identity.process,
            to: self.process.0,
        };
        stream.write_all(&hello.encode(identity.token))?;
        let welcome = Handshake {
            kind: Kind::Welcome,
            history: identity.history,
            from: self.process.0,
            to: identity.process,
        };
        if Handshake::read(&mut stream, identity.token)? != welcome {
            return Err(WireError::WrongPeer.into());
        }
        let mut line = self.lock();
        if line.is_over {
            return Err(io::ErrorKind::Interrupted.into());
        }
        line.stream = Some(stream.try_clone()?);
        Ok(stream)
    }

    /// Forwards incoming frames as events until the connection ends or the mailbox is closed.
    fn forward_events(
        &self,
        stream: &mut TcpStream,
        me: ProcessId,
        lengths: Lengths,
        shared: &Shared,
        is_level: &mut bool,
    ) -> io::Result<()> {
        let from = self.process;
        let mut wanted = true;
        while wanted {
            let event = match Frame::read(stream, me)? {
                Frame::Heartbeat => continue,
                Frame::Level { step } => {
                    *is_level = true;
                    Event::Level { from, step }
                }
                Frame::Refused(ask) => Event::Refused { from, ask },
                Frame::Part(PartHeader {
                    attempt,
                    head,
                    num_values,
                    acked,
                    records,
                }) => {
                    let num_values = usize::try_from(num_values).unwrap_or(usize::MAX);
                    if num_values > lengths.num_state_values {
                        return Err(WireError::Malformed.into());
                    }
                    let bytes = |values: usize| (values * size_of::<f32>()) as u64;
                    shared.offer(Event::Part {
                        from,
                        attempt,
                        head,
                        bytes: bytes(num_values),
                    });
                    let values = wire::read_values(stream, num_values, |at| {
                        // The last piece is reported together with the values.
                        if at < num_values {
                            let bytes = bytes(at);
                            shared.offer(Event::Arrived {
                                from,
                                attempt,
                                bytes,
                            });
                        }
                    })?;
                    Event::Whole {
                        from,
                        attempt,
                        part: ReceivedPart {
                            values,
                            acked,
                            records,
                        },
                    }
                }
                Frame::Step(header) => {
                    if usize::try_from(header.num_values) != Ok(lengths.num_elements) {
                        return Err(WireError::Malformed.into());
                    }
                    shared.update(|control| control.step_begins(header.step));
                    let vector = wire::read_values(stream, lengths.num_elements, |_| {})?;
                    let last = header.with_vector(vector);
                    Event::Step { from, last }
                }
                Frame::Ask(_) => return Err(WireError::Malformed.into()),
            };
            wanted = shared.offer(event);
        }
        Ok(())
    }
}

/// Describes why a connection was lost.
fn describe_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "it is not responding".to_owned(),
        io::ErrorKind::UnexpectedEof => "it closed the connection".to_owned(),
        io::ErrorKind::ConnectionRefused => "it refused the connection".to_owned(),
        _ => error.to_string(),
    }
}
