//! One end of a link's handshake, on a non-blocking socket.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use socket2::{Domain, Socket, Type};

use super::handshake::{Handshake, PROTOCOL};
use super::local;
use super::seal::{BODY_BYTES, CHALLENGE, Credentials, HANDSHAKE_BYTES, Session, Side};
use crate::error::RejectReason;
use crate::links::NO_SIGNAL;
use crate::records::Cipher;
use crate::slots::Slots;

/// A connection whose handshake is in progress.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) socket: Socket,
    /// Whether this is a Unix socket, in which case the hello includes shared memory.
    pub(super) is_local: bool,
    session: Session,
    /// The part of the next message that has arrived.
    received: Vec<u8>,
    memory: Option<OwnedFd>,
    slots: Option<Slots>,
}

/// A connection whose handshake is complete. It has shared memory, a cipher or neither.
#[derive(Debug)]
pub(super) struct Established {
    pub(super) socket: Socket,
    pub(super) slots: Option<Slots>,
    pub(super) cipher: Option<Cipher>,
}

impl Exchange {
    pub(super) fn new(socket: Socket, is_local: bool, credentials: Credentials) -> Option<Self> {
        Some(Self {
            session: Session::new(PROTOCOL, credentials).ok()?,
            received: Vec::new(),
            memory: None,
            slots: None,
            socket,
            is_local,
        })
    }

    /// Sends the challenge, and returns whether it was written.
    pub(super) fn send_challenge(&mut self) -> bool {
        self.send_body(CHALLENGE)
    }

    /// Sends the hello, with new shared memory on a Unix socket. Returns whether it was written.
    pub(super) fn send_hello(&mut self, hello: &Handshake, num_local_peers: usize) -> bool {
        if !self.is_local {
            return self.send(hello);
        }
        let message = self.session.sign(hello.encode());
        self.slots = local::send_with_memory(&self.socket, &message, num_local_peers).ok();
        self.slots.is_some()
    }

    /// Sends a message, and returns whether it was written.
    pub(super) fn send(&mut self, handshake: &Handshake) -> bool {
        self.send_body(handshake.encode())
    }

    /// Maps the shared memory that came with the hello on a Unix socket.
    pub(super) fn map_memory(&mut self) -> io::Result<()> {
        if self.is_local {
            let memory = self.memory.take().ok_or(ErrorKind::InvalidData)?;
            self.slots = Some(Slots::open(&memory)?);
        }
        Ok(())
    }

    /// Reads the available bytes of the next message, without reading past its end. Returns its
    /// body once it is complete.
    pub(super) fn read(&mut self) -> Result<Option<[u8; BODY_BYTES]>, RejectReason> {
        let mut buffer = [0; HANDSHAKE_BYTES];
        loop {
            if let Some(body) = self.session.verify(&self.received)? {
                self.received.clear();
                return Ok(Some(body));
            }
            let into = &mut buffer[self.received.len()..];
            match local::read(&self.socket, into, &mut self.memory) {
                Ok(len @ 1..) => self.received.extend_from_slice(&into[..len]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => return Err(RejectReason::Silent),
            }
        }
    }

    /// Like [`Self::read`], for a hello or a reply.
    pub(super) fn read_handshake(&mut self) -> Result<Option<Handshake>, RejectReason> {
        self.read()?.as_ref().map(Handshake::decode).transpose()
    }

    pub(super) fn finish(self, side: Side) -> Established {
        Established {
            cipher: self.session.finish(side).filter(|_| !self.is_local),
            socket: self.socket,
            slots: self.slots,
        }
    }

    /// A handshake always fits in the socket's buffer, so a partial write is a failure.
    fn send_body(&mut self, body: [u8; BODY_BYTES]) -> bool {
        let message = self.session.sign(body);
        let sent = self.socket.send_with_flags(&message, NO_SIGNAL);
        matches!(sent, Ok(HANDSHAKE_BYTES))
    }
}

/// Starts a non-blocking TCP connect.
pub(super) fn start_dial(addr: SocketAddr) -> Option<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None).ok()?;
    socket.set_nonblocking(true).ok()?;
    match socket.connect(&addr.into()) {
        Ok(()) => {}
        Err(error)
            if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {}
        Err(_) => return None,
    }
    Some(socket)
}
