//! Blocking connections with the same handshake ([`super::seal`]) and encryption as the links
//! between ranks. The acceptor admits a dialer by repeating the body of its hello, and refuses it
//! by closing the connection.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::seal::{BODY_BYTES, CHALLENGE, Credentials, HANDSHAKE_BYTES, Protocol, Session, Side};
use crate::error::RejectReason;
use crate::records::{Cipher, MAX_RECORD_BYTES, Opener, Sealer};

/// The maximum number of concurrent handshakes of an [`Acceptor`]. Beyond that, it closes the
/// oldest connection, so that idle connections cannot keep others out.
const MAX_PENDING: usize = 128;

/// An authenticated connection. Its halves may be used on different threads. Data that fails
/// authentication is reported as an error of the kind [`ErrorKind::Other`].
#[derive(Debug)]
pub struct Channel {
    /// The socket, for timeouts and shutdown.
    pub stream: Arc<TcpStream>,
    /// The receiving half.
    pub reader: Reader,
    /// The sending half.
    pub writer: Writer,
}

impl Channel {
    /// Performs the dialer's side of the handshake. `timeout` limits the whole handshake, and then
    /// each read.
    ///
    /// # Errors
    /// Returns an error if the acceptor has other credentials, refuses `hello` or does not respond.
    pub fn dial(
        stream: TcpStream,
        protocol: Protocol,
        credentials: Credentials,
        hello: [u8; BODY_BYTES],
        timeout: Duration,
    ) -> io::Result<Self> {
        let start = Instant::now();
        let mut session = Session::new(protocol, credentials)?;
        stream.set_nodelay(true)?;
        read_message(&stream, &mut session, start, timeout)?;
        (&stream).write_all(&session.sign(hello))?;
        if read_message(&stream, &mut session, start, timeout)? != hello {
            return Err(rejected(RejectReason::Field));
        }
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self::new(Arc::new(stream), session.finish(Side::Dialer)))
    }

    fn new(stream: Arc<TcpStream>, cipher: Option<Cipher>) -> Self {
        let (sealer, opener) = cipher.map(|cipher| (cipher.sealer, cipher.opener)).unzip();
        Self {
            reader: Reader {
                stream: Arc::clone(&stream),
                opener,
            },
            writer: Writer {
                stream: Arc::clone(&stream),
                sealer,
                record: Vec::new(),
            },
            stream,
        }
    }
}

/// The accepting side of one port's handshakes. It is shared by the threads that serve the port.
#[derive(Debug)]
pub struct Acceptor {
    protocol: Protocol,
    credentials: Credentials,
    timeout: Duration,
    pending: Mutex<VecDeque<Arc<TcpStream>>>,
}

impl Acceptor {
    /// Creates an acceptor that allows `timeout` for each handshake.
    #[must_use]
    pub fn new(protocol: Protocol, credentials: Credentials, timeout: Duration) -> Self {
        Self {
            protocol,
            credentials,
            timeout,
            pending: Mutex::default(),
        }
    }

    /// Authenticates the dialer, and passes the body of its hello to `admit`, which returns `None`
    /// to refuse it. The channel has no read timeout.
    ///
    /// # Errors
    /// Returns an error if the dialer has other credentials, is refused or does not respond.
    pub fn accept<T>(
        &self,
        stream: TcpStream,
        admit: impl FnOnce(&[u8; BODY_BYTES]) -> Option<T>,
    ) -> io::Result<(Channel, T)> {
        let stream = Arc::new(stream);
        let start = Instant::now();
        let mut session = Session::new(self.protocol, self.credentials)?;
        stream.set_nodelay(true)?;
        self.add_pending(&stream);
        let hello = (&*stream)
            .write_all(&session.sign(CHALLENGE))
            .and_then(|()| read_message(&stream, &mut session, start, self.timeout));
        self.pending().retain(|other| !Arc::ptr_eq(other, &stream));
        let hello = hello?;
        let admitted = admit(&hello).ok_or_else(|| rejected(RejectReason::Receiver))?;
        (&*stream).write_all(&session.sign(hello))?;
        stream.set_read_timeout(None)?;
        let channel = Channel::new(stream, session.finish(Side::Acceptor));
        Ok((channel, admitted))
    }

    fn add_pending(&self, stream: &Arc<TcpStream>) {
        let mut pending = self.pending();
        pending.push_back(Arc::clone(stream));
        if pending.len() > MAX_PENDING
            && let Some(oldest) = pending.pop_front()
        {
            // This fails if the connection is already closed.
            let _ = oldest.shutdown(Shutdown::Both);
        }
    }

    fn pending(&self) -> MutexGuard<'_, VecDeque<Arc<TcpStream>>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The receiving half of a [`Channel`].
#[derive(Debug)]
pub struct Reader {
    stream: Arc<TcpStream>,
    opener: Option<Opener>,
}

impl Read for Reader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &mut self.opener {
            Some(opener) => opener.read(&mut &*self.stream, into),
            None => (&*self.stream).read(into),
        }
    }
}

/// The sending half of a [`Channel`]. It is unbuffered, and unusable after an error.
#[derive(Debug)]
pub struct Writer {
    stream: Arc<TcpStream>,
    sealer: Option<Sealer>,
    record: Vec<u8>,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(sealer) = &mut self.sealer else {
            return (&*self.stream).write(bytes);
        };
        let bytes = &bytes[..bytes.len().min(MAX_RECORD_BYTES)];
        self.record.clear();
        sealer.seal([bytes], &mut self.record);
        (&*self.stream).write_all(&self.record)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads and verifies one handshake message, within `timeout` from `start`.
fn read_message(
    mut stream: &TcpStream,
    session: &mut Session,
    start: Instant,
    timeout: Duration,
) -> io::Result<[u8; BODY_BYTES]> {
    let mut bytes = [0; HANDSHAKE_BYTES];
    let mut num_read = 0;
    loop {
        if let Some(body) = session.verify(&bytes[..num_read]).map_err(rejected)? {
            return Ok(body);
        }
        // Read even after the deadline: this process may have been stopped while the message
        // arrived.
        let remaining = timeout.saturating_sub(start.elapsed());
        stream.set_read_timeout(Some(remaining.max(Duration::from_millis(1))))?;
        match stream.read(&mut bytes[num_read..]) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(len) => num_read += len,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn rejected(reason: RejectReason) -> io::Error {
    let message = format!("the handshake failed: {reason}");
    io::Error::new(ErrorKind::PermissionDenied, message)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;
    use crate::tcp::handshake::PROTOCOL;
    use crate::tcp::seal::Token;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn dialer_is_served_despite_idle_connections() {
        for is_encrypted in [false, true] {
            let credentials = Credentials {
                token: Token([1; 16]),
                is_encrypted,
            };
            let acceptor = Acceptor::new(PROTOCOL, credentials, TIMEOUT);
            let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
            let addr = listener.local_addr().expect("an address");
            let data = vec![7; 2 * MAX_RECORD_BYTES + 1];
            let serve = |stream| {
                let (mut channel, ()) = acceptor.accept(stream, |_| Some(()))?;
                channel.writer.write_all(&data)
            };
            thread::scope(|scope| {
                let connect = || {
                    let stream = TcpStream::connect(addr).expect("the port is open");
                    let (accepted, _) = listener.accept().expect("a connection");
                    scope.spawn(move || serve(accepted));
                    stream
                };
                let mut idle = Vec::new();
                for _ in 0..MAX_PENDING {
                    let mut stream = connect();
                    let challenge = stream.read_exact(&mut [0; HANDSHAKE_BYTES]);
                    challenge.expect("a challenge");
                    idle.push(stream);
                }
                let channel = Channel::dial(connect(), PROTOCOL, credentials, [1; 32], TIMEOUT);
                let mut reader = channel.expect("a reply").reader;
                let mut received = Vec::new();
                reader.read_to_end(&mut received).expect("authentic data");
                assert!(received == data);
                assert_eq!(acceptor.pending().len(), MAX_PENDING - 1);
                assert_eq!(idle[0].read(&mut [0]).expect("EOF"), 0);
            });
        }
    }
}
