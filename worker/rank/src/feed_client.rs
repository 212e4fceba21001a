//! The client for a feed, the stream that replicates another process's training state and steps. It
//! runs in a follower, a standby process that has not joined the job yet. A dedicated thread reads
//! from the connection and reconnects for as long as it is needed.

use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::str::FromStr as _;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::ids::ProcessId;
use muster_collective::tcp::channel::{Channel, Reader, Writer};
use muster_rank_engine::control::{Event, ReceivedPart};
use muster_rank_engine::feed::FeedRequest;
use muster_rank_engine::process::ExpectedLengths;
use muster_rank_engine::wire::PartHeader;

use crate::feed::FeedIdentity;
use crate::feed::wire::{self, Frame, Hello, PROTOCOL, WireError};
use crate::shared::Shared;

/// The initial and maximum delay before reconnecting. The delay doubles after each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The timeout for sending a request.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct ConnectionState {
    stream: Option<(Arc<TcpStream>, Writer)>,
    is_closed: bool,
}

/// Maintains a connection to one process on a dedicated thread, until [`close`](Self::close).
#[derive(Debug)]
pub(crate) struct FeedClient {
    process: ProcessId,
    state: Mutex<ConnectionState>,
    closed: Condvar,
}

impl FeedClient {
    /// Spawns the thread and starts connecting. `address` may list several, separated by commas.
    pub(crate) fn start(
        process: ProcessId,
        address: String,
        identity: FeedIdentity,
        lengths: ExpectedLengths,
        shared: &Arc<Shared>,
    ) -> io::Result<Arc<Self>> {
        let client = Arc::new(Self {
            process,
            state: Mutex::new(ConnectionState::default()),
            closed: Condvar::new(),
        });
        let thread_client = Arc::clone(&client);
        let shared = Arc::clone(shared);
        thread::Builder::new()
            .name("following".to_owned())
            .spawn(move || thread_client.run(&address, identity, lengths, &shared))?;
        Ok(client)
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request. If the connection is lost, the request is dropped and the loss is reported
    /// as an event.
    pub(crate) fn send_request(&self, request: FeedRequest) {
        if let Some((stream, writer)) = &mut self.lock().stream
            && Frame::Request(request).write(writer).is_err()
        {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Closes the connection and stops reconnecting.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        if let Some((stream, _)) = &state.stream {
            let _ = stream.shutdown(Shutdown::Both);
        }
        self.closed.notify_all();
    }

    /// Connects and reconnects until the client is closed.
    fn run(
        &self,
        address: &str,
        identity: FeedIdentity,
        lengths: ExpectedLengths,
        shared: &Shared,
    ) {
        let mut backoff = INITIAL_BACKOFF;
        let mut addresses: VecDeque<&str> = address.split(',').collect();
        loop {
            let address = addresses[0];
            let start = Instant::now();
            let mut is_caught_up = false;
            let connected = self.connect(address, identity);
            let is_connected = connected.is_ok();
            let result = connected.and_then(|mut stream| {
                if shared.offer(Event::Reached(self.process)) {
                    let follower = ProcessId(identity.process);
                    self.forward_events(&mut stream, follower, lengths, shared, &mut is_caught_up)
                } else {
                    Ok(())
                }
            });
            self.lock().stream = None;
            // Another network may work where this one has failed.
            if !is_connected || result.as_ref().is_err_and(is_timeout) {
                addresses.rotate_left(1);
            }
            let reason = match result {
                Ok(()) => "it closed the connection".to_owned(),
                Err(error) => describe_error(&error),
            };
            let event = Event::Lost(self.process, reason);
            if !shared.offer(event) {
                return;
            }
            // Back off, because a slow follower may be dropped repeatedly and would request the
            // whole state each time.
            if is_caught_up || start.elapsed() > MAX_BACKOFF {
                backoff = INITIAL_BACKOFF;
            }
            if self.back_off(backoff) {
                return;
            }
            backoff = (2 * backoff).min(MAX_BACKOFF);
        }
    }

    /// Waits before the next attempt. Returns `true` if the client was closed.
    fn back_off(&self, backoff: Duration) -> bool {
        let deadline = Instant::now() + backoff;
        let mut state = self.lock();
        while !state.is_closed {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            let waited = self.closed.wait_timeout(state, remaining);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state.is_closed
    }

    fn connect(&self, address: &str, identity: FeedIdentity) -> io::Result<Reader> {
        // Following is not urgent, so tolerate a brief stall of the other machine.
        let timeout = 2 * identity.detect_timeout;
        let address = SocketAddr::from_str(address).map_err(io::Error::other)?;
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let hello = Hello {
            history: identity.history,
            from: identity.process,
            to: self.process.0,
        };
        let channel = Channel::dial(
            stream,
            PROTOCOL,
            identity.credentials,
            hello.encode(),
            timeout,
        )?;
        let mut state = self.lock();
        if state.is_closed {
            return Err(io::ErrorKind::Interrupted.into());
        }
        state.stream = Some((channel.stream, channel.writer));
        Ok(channel.reader)
    }

    /// Forwards incoming frames as events until the connection ends or the mailbox is closed.
    fn forward_events(
        &self,
        stream: &mut Reader,
        follower: ProcessId,
        lengths: ExpectedLengths,
        shared: &Shared,
        is_caught_up: &mut bool,
    ) -> io::Result<()> {
        let from = self.process;
        let mut is_open = true;
        while is_open {
            let event = match Frame::read(stream, follower)? {
                Frame::Heartbeat => continue,
                Frame::CaughtUp { step } => {
                    *is_caught_up = true;
                    Event::CaughtUp { from, step }
                }
                Frame::Refused(request) => Event::Refused { from, request },
                Frame::Part(PartHeader {
                    attempt,
                    progress,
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
                        progress,
                        bytes: bytes(num_values),
                    });
                    let values = wire::read_slices(stream, follower, num_values, |num_received| {
                        // Progress is not reported for the last chunk; the completion event covers
                        // it.
                        if num_received < num_values {
                            let bytes = bytes(num_received);
                            shared.offer(Event::Arrived {
                                from,
                                attempt,
                                bytes,
                            });
                        }
                    })?;
                    Event::PartComplete {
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
                    shared.update(|control| control.on_step_arriving(header.step));
                    let vector = wire::read_values(stream, lengths.num_elements, |_| {})?;
                    let applied_step = header.with_vector(vector);
                    Event::Step { from, applied_step }
                }
                Frame::Request(_) | Frame::Slice { .. } => return Err(WireError::Malformed.into()),
            };
            is_open = shared.offer(event);
        }
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
    )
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
