//! A simulated rank's handle to its program, and the buffers that both share.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_trainer::Error;
use muster_trainer::checkpoint::Bytes;
use muster_trainer::group::{Buffer, Command, Contact, Event, GroupProgram};

/// A rank's request, which the simulator has yet to carry out.
#[derive(Debug)]
pub(super) enum Call {
    Launch {
        position: u32,
        members: Vec<Contact>,
    },
    Send {
        command: Command,
        in_first_group: bool,
    },
    Kill,
}

/// The state that a rank shares with its successive programs.
#[derive(Debug, Default)]
pub(super) struct Channel {
    pub(super) calls: Vec<Call>,
    pub(super) events: VecDeque<Event>,
    /// The newest generation whose reductions are aborted.
    aborted: Arc<AtomicU64>,
    buffers: BTreeMap<String, Bytes>,
    num_names: u64,
}

impl Channel {
    pub(super) fn is_aborted(&self, generation: u64) -> bool {
        generation <= self.aborted.load(Ordering::Relaxed)
    }

    pub(super) fn read(&self, path: &str) -> Result<&Bytes, String> {
        let buffer = self.buffers.get(path);
        buffer.ok_or_else(|| format!("opens the closed buffer {path}"))
    }

    pub(super) fn write(&mut self, path: &str, offset: usize, bytes: &[u8]) -> Result<(), String> {
        if self.is_borrowed(path) {
            return Err(format!("overwrites the borrowed buffer {path}"));
        }
        let mut content = self.read(path)?.to_vec();
        let end = offset + bytes.len();
        content.resize(content.len().max(end), 0);
        content[offset..end].copy_from_slice(bytes);
        self.buffers.insert(path.to_owned(), content.into());
        Ok(())
    }

    fn is_borrowed(&self, path: &str) -> bool {
        let buffer = self.buffers.get(path);
        buffer.is_some_and(|bytes| !bytes.is_empty() && !bytes.is_unique())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ProgramHandle {
    pid: u32,
    host: u32,
    pub(super) channel: Rc<RefCell<Channel>>,
}

impl ProgramHandle {
    pub(crate) fn new(pid: u32, host: u32) -> Self {
        let channel = Rc::default();
        Self { pid, host, channel }
    }

    fn unique_name(&self) -> String {
        let mut channel = self.channel.borrow_mut();
        channel.num_names += 1;
        format!("p{}:{}", self.pid, channel.num_names)
    }

    fn call(&self, call: Call) {
        self.channel.borrow_mut().calls.push(call);
    }
}

impl GroupProgram for ProgramHandle {
    fn new_contact(&mut self) -> Result<Contact, Error> {
        Ok(Contact {
            host: self.host.to_string(),
            store: self.unique_name(),
            ..Contact::default()
        })
    }

    fn launch(
        &mut self,
        position: u32,
        members: &[Contact],
        _in_first_group: bool,
    ) -> Result<(), Error> {
        let members = members.to_vec();
        self.call(Call::Launch { position, members });
        Ok(())
    }

    fn send(&mut self, command: &Command, in_first_group: bool) {
        let command = command.clone();
        self.call(Call::Send {
            command,
            in_first_group,
        });
    }

    fn kill(&mut self) {
        self.call(Call::Kill);
    }

    fn poll(&mut self) -> Option<Result<Event, Error>> {
        self.channel.borrow_mut().events.pop_front().map(Ok)
    }

    fn abort_handle(&self, generation: u64) -> Box<dyn Fn() + Send> {
        let aborted = Arc::clone(&self.channel.borrow().aborted);
        Box::new(move || {
            aborted.fetch_max(generation, Ordering::Relaxed);
        })
    }

    fn new_buffer(&mut self) -> Result<Box<dyn Buffer>, Error> {
        let path = self.unique_name();
        let channel = Rc::clone(&self.channel);
        channel
            .borrow_mut()
            .buffers
            .insert(path.clone(), Bytes::new());
        Ok(Box::new(SimBuffer { path, channel }))
    }

    /// Fails for about half of the buffers, whose contents the ranks must then send.
    fn open_buffer(&mut self, handle: &str) -> Option<Box<dyn Buffer>> {
        let contents: Vec<u8> = handle
            .split_whitespace()
            .map(|byte| byte.parse().unwrap())
            .collect();
        let mut buffer = self.new_buffer().ok()?;
        buffer.write(0, &contents).ok()?;
        (blake3::hash(&contents).as_bytes()[0] < 128).then_some(buffer)
    }
}

#[derive(Debug)]
struct SimBuffer {
    path: String,
    channel: Rc<RefCell<Channel>>,
}

impl Buffer for SimBuffer {
    fn path(&self) -> String {
        self.path.clone()
    }

    /// Returns the contents, because simulated ranks share no memory.
    fn handle(&self) -> String {
        let channel = self.channel.borrow();
        let bytes: Vec<String> = channel.buffers[&self.path]
            .iter()
            .map(u8::to_string)
            .collect();
        bytes.join(" ")
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let mut channel = self.channel.borrow_mut();
        channel.write(&self.path, offset as usize, bytes).unwrap();
        Ok(())
    }

    fn read(&self, len: u64) -> Result<Bytes, Error> {
        Ok(self.channel.borrow().buffers[&self.path].slice(..len as usize))
    }

    fn is_borrowed(&self) -> bool {
        self.channel.borrow().is_borrowed(&self.path)
    }
}

impl Drop for SimBuffer {
    fn drop(&mut self) {
        self.channel.borrow_mut().buffers.remove(&self.path);
    }
}
