//! The process of an attached program: its start, the connection that it makes, and how it ends.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use muster_trainer::Error;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Signal, getuid};

use super::gone;
use super::wire::Hello;
use crate::jobs::ProgramSpec;
use crate::keeper::{Ending, Launch, Program};
use crate::last_words::{describe, log_length, log_since};

/// A program that dies so often without having answered in between is not started again.
const MAX_DEATHS: u32 = 5;

/// How long a killed program may take to be gone.
const KILLED: Duration = Duration::from_secs(60);

/// What happens to a program.
#[derive(Debug)]
enum Event {
    Connected(UnixStream),
    Ended(io::Result<Ending>),
}

#[derive(Debug)]
pub(super) struct Process {
    launch: Launch,
    program: Program,
    events: Receiver<Event>,
    stream: UnixStream,
    num_deaths: u32,
    log_start: u64,
}

/// Listens for programs, by a name that is in no folder.
fn listen() -> io::Result<(UnixListener, String)> {
    let name = format!("muster-program-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name)?;
    Ok((UnixListener::bind_addr(&address)?, name))
}

fn has_no_step() -> Error {
    Error::Unfit(
        "the program ended without a step: with shards it has to train in `for step in \
         muster.Run(...).steps(...)`; or run it without --shards"
            .to_owned(),
    )
}

impl Process {
    /// Starts the program, and waits for its hello.
    pub(super) fn start(spec: &ProgramSpec, binary: &Path) -> Result<(Self, Hello), Error> {
        let (events, received) = channel();
        let (listener, name) = listen().map_err(gone)?;
        let of_thread = events.clone();
        thread::Builder::new()
            .name("attach".to_owned())
            .spawn(move || {
                let own = getuid();
                for stream in listener.incoming().flatten() {
                    // Anybody on this machine may call.
                    let is_own = socket_peercred(&stream).is_ok_and(|peer| peer.uid == own);
                    if is_own && of_thread.send(Event::Connected(stream)).is_err() {
                        return;
                    }
                }
            })
            .map_err(gone)?;
        let mut program = Program::new(binary, move |ending| {
            let _ = events.send(Event::Ended(ending));
        })
        .map_err(gone)?;
        let threads = spec.threads.to_string();
        let own = [
            ("MUSTER_PROGRAM", name.as_str()),
            ("OMP_NUM_THREADS", &threads),
            ("MKL_NUM_THREADS", &threads),
            ("PYTHONUNBUFFERED", "1"),
            // Else the order of a set would be another one on each rank.
            ("PYTHONHASHSEED", "0"),
        ];
        let own = own.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let launch = Launch {
            command: spec.command.clone(),
            folder: spec.folder.clone(),
            variables: spec.variables.iter().cloned().chain(own).collect(),
        };
        program
            .prepare(&launch, spec.preload.as_deref())
            .map_err(gone)?;
        let (stream, _) = UnixStream::pair().map_err(gone)?;
        let mut process = Self {
            launch,
            program,
            events: received,
            stream,
            num_deaths: 0,
            log_start: 0,
        };
        let hello = process.begin()?;
        Ok((process, hello))
    }

    /// Starts the program, perhaps behind a death, and waits for its hello. One that is killed before it says it is started
    /// again.
    pub(super) fn begin(&mut self) -> Result<Hello, Error> {
        loop {
            self.log_start = log_length();
            self.program.run(self.launch.clone()).map_err(gone)?;
            match self.events.recv() {
                Ok(Event::Connected(mut stream)) => {
                    let hello = Hello::read(&mut stream);
                    self.stream = stream;
                    match hello {
                        Ok(hello) => return Ok(hello),
                        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                            self.check_death()?;
                        }
                        Err(error) => {
                            let what = format!("the program's first message is none: {error}");
                            return Err(Error::Unfit(what));
                        }
                    }
                }
                Ok(Event::Ended(Ok(Ending::Code(0)))) => return Err(has_no_step()),
                Ok(Event::Ended(Ok(Ending::Signal(_)))) if self.may_go_on() => {}
                Ok(Event::Ended(ending)) => return Err(self.describe(ending)),
                Err(error) => return Err(gone(error)),
            }
        }
    }

    /// Whether the program may be started again that was just killed.
    fn may_go_on(&mut self) -> bool {
        self.num_deaths += 1;
        self.num_deaths < MAX_DEATHS
    }

    pub(super) fn stream(&mut self) -> &mut UnixStream {
        &mut self.stream
    }

    /// The program has answered: deaths before do not count any more.
    pub(super) fn lives(&mut self) {
        self.num_deaths = 0;
    }

    fn describe(&self, ending: io::Result<Ending>) -> Error {
        let ending = match ending {
            Ok(ending) => ending,
            Err(error) => return gone(format!("the keeper of its program is gone: {error}")),
        };
        let log = log_since(self.log_start).unwrap_or_default();
        Error::Program {
            message: describe(&ending, &log),
            exit_code: ending.exit_code(),
            was_killed: matches!(ending, Ending::Signal(_)),
        }
    }

    fn ending(&mut self) -> io::Result<Ending> {
        loop {
            match self.events.recv() {
                Ok(Event::Ended(ending)) => return ending,
                // A program that connects once more is none of ours.
                Ok(Event::Connected(_)) => {}
                Err(_) => return Err(io::ErrorKind::BrokenPipe.into()),
            }
        }
    }

    /// Why the program ended that has just closed its connection.
    pub(super) fn why_ended(&mut self) -> Error {
        let ending = self.ending();
        self.describe(ending)
    }

    /// Passes over a death by a signal; an error of the program itself would come again.
    pub(super) fn check_death(&mut self) -> Result<(), Error> {
        match self.ending() {
            Ok(Ending::Signal(_)) if self.may_go_on() => Ok(()),
            Ok(Ending::Code(0)) => Err(Error::Unfit(
                "the program ended before its last step: a loop over steps must go to its end"
                    .to_owned(),
            )),
            ending => Err(self.describe(ending)),
        }
    }

    /// Waits until the program has ended by itself.
    pub(super) fn wait(&mut self) -> Result<(), Error> {
        match self.ending() {
            Ok(Ending::Code(0)) => Ok(()),
            ending => Err(self.describe(ending)),
        }
    }

    /// Ends the program, of which nothing is needed any more.
    pub(super) fn kill(&mut self) -> Result<(), Error> {
        self.program.signal(Signal::KILL).map_err(gone)?;
        let ended = self.events.recv_timeout(KILLED);
        ended
            .map(drop)
            .map_err(|_| gone("the program does not end, though it was killed"))
    }
}
