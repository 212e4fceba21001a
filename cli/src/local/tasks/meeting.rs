//! How the tasks of a step find each other. The first one listens; each other one connects and names the step, which is
//! said back at once. Later it is told in one line what is wanted of it, and in another one how the run ended.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::task::Task;
use crate::failure::{Failure, Outcome, code_of};

/// How long tasks wait for each other: Slurm starts them together, but a machine may be slow.
const MEET: Duration = Duration::from_secs(120);

/// How long one address may take to answer, and the wait before all are tried again.
const ANSWER: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);

/// How long the others may take to end their workers.
const LEAVE: Duration = Duration::from_secs(30);

/// What the first task wants of the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wanted {
    /// Where the coordinators are.
    pub(crate) join: Vec<String>,
    /// How many ranks each machine holds on its processors.
    pub(crate) slots: u32,
    /// How many threads each computes with.
    pub(crate) threads: usize,
    /// Which GPUs are lent, as `muster worker --gpus` takes it.
    pub(crate) gpus: String,
}

/// The first task's side.
#[derive(Debug)]
pub(crate) struct Meeting {
    pub(crate) num_tasks: u32,
    /// The address by which the others reach this machine, once one of them has come.
    host: watch::Receiver<Option<IpAddr>>,
    wanted: watch::Sender<Option<Wanted>>,
    code: watch::Sender<Option<u8>>,
    /// Whether all others have come, and whether they have gone.
    are_here: watch::Receiver<bool>,
    are_gone: watch::Receiver<bool>,
}

/// The first line of another task.
fn greeting(task: &Task) -> String {
    format!("muster {}", task.step)
}

async fn listen(task: &Task) -> Result<TcpListener, Failure> {
    let mut last = io::Error::from(io::ErrorKind::AddrInUse);
    for port in &task.ports {
        match TcpListener::bind(("0.0.0.0", *port)).await {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(Failure::failed(format!(
        "no port for the other tasks of step {}: {last}; tried {:?}",
        task.step, task.ports
    )))
}

/// Another task that has named this step.
async fn greeted(stream: TcpStream, greeting: &str) -> Option<BufReader<TcpStream>> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    // Anybody may connect, and say anything.
    let read = (&mut stream).take(200).read_line(&mut line).await;
    (read.is_ok() && line.trim_end() == greeting).then_some(stream)
}

impl Meeting {
    /// Listens for the other tasks.
    pub(super) async fn open(task: &Task) -> Result<Self, Failure> {
        let listener = listen(task).await?;
        let (wanted, to_others) = watch::channel(None);
        let (code, end) = watch::channel(None);
        let (found, host) = watch::channel(None);
        let (here, are_here) = watch::channel(false);
        let (gone, are_gone) = watch::channel(false);
        let (greeting, num_others) = (greeting(task), task.num_tasks as usize - 1);
        tokio::spawn(async move {
            let mut others = JoinSet::new();
            while others.len() < num_others {
                let Ok((stream, _)) = listener.accept().await else {
                    // Mostly too many open files; the system does not tell when one is closed.
                    sleep(PAUSE).await;
                    continue;
                };
                let host = stream.local_addr().ok().map(|address| address.ip());
                if let Ok(Some(stream)) = timeout(ANSWER, greeted(stream, &greeting)).await {
                    found.send_replace(host);
                    let greeting = greeting.clone();
                    others.spawn(serve(stream, greeting, to_others.clone(), end.clone()));
                }
            }
            here.send_replace(true);
            while others.join_next().await.is_some() {}
            gone.send_replace(true);
        });
        Ok(Self {
            num_tasks: task.num_tasks,
            host,
            wanted,
            code,
            are_here,
            are_gone,
        })
    }

    /// The address by which the others reach this machine.
    pub(crate) async fn host(&self) -> Result<IpAddr, Failure> {
        let mut host = self.host.clone();
        let found = timeout(MEET, host.wait_for(Option::is_some)).await;
        let found = found.ok().and_then(|found| *found.ok()?);
        found.ok_or_else(|| {
            let seconds = MEET.as_secs();
            Failure::failed(format!(
                "no other machine came within {seconds} s; under srun, is every task the same command?"
            ))
        })
    }

    /// Waits until all others have come.
    pub(super) fn all_are_here(&self) -> impl Future<Output = ()> + use<> {
        let mut are_here = self.are_here.clone();
        async move {
            let _ = are_here.wait_for(|here| *here).await;
        }
    }

    /// How many of so many processes one task has.
    pub(crate) fn share(&self, number: u32) -> u32 {
        number.div_ceil(self.num_tasks)
    }

    /// Says what the others are to lend.
    pub(crate) fn ask(&self, wanted: Wanted) {
        self.wanted.send_replace(Some(wanted));
    }

    /// Has the other tasks end as this run does, and waits until their workers are gone. Once they were told, it does
    /// nothing more.
    pub(crate) async fn end(&self, outcome: &Outcome) {
        let is_news = self.code.send_if_modified(|told| {
            let is_first = told.is_none();
            told.get_or_insert_with(|| code_of(outcome));
            is_first
        });
        if is_news {
            // One whose machine is gone does not answer.
            let _ = timeout(LEAVE, self.are_gone.clone().wait_for(|gone| *gone)).await;
        }
    }
}

/// Tells another task what is wanted and how the run ended, and waits until it is gone.
async fn serve(
    mut stream: BufReader<TcpStream>,
    greeting: String,
    mut wanted: watch::Receiver<Option<Wanted>>,
    mut code: watch::Receiver<Option<u8>>,
) {
    // Whatever else goes wrong here, the other task is gone, and missed as a worker.
    let _ = stream.write_all(format!("{greeting}\n").as_bytes()).await;
    let wanted = tokio::select! {
        biased;
        Ok(wanted) = wanted.wait_for(Option::is_some) => wanted.clone(),
        _ = code.wait_for(Option::is_some) => None,
    };
    if let Some(wanted) = wanted {
        let _ = stream
            .write_all(format!("{}\n", serde_json::json!(wanted)).as_bytes())
            .await;
    }
    let code = code
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|code| *code);
    let told = stream
        .write_all(format!("{}\n", code.unwrap_or(1)).as_bytes())
        .await;
    if told.is_ok() {
        let _ = stream.read(&mut [0]).await;
    }
}

/// The connection of another task to the first one.
pub(super) struct First(BufReader<TcpStream>);

/// What the first task says once it knows its job.
pub(super) enum Heard {
    Wanted(Wanted),
    /// The run ended before it wanted anything, with this exit code.
    End(u8),
}

/// The address of a host, of the kind on which the first task listens.
async fn address_of(host: &str) -> Option<IpAddr> {
    let found = tokio::net::lookup_host((host, 0)).await.ok()?;
    found.map(|address| address.ip()).find(IpAddr::is_ipv4)
}

/// The first task, if it is at this address.
async fn greet(address: (IpAddr, u16), greeting: &str) -> Option<First> {
    let mut stream = BufReader::new(TcpStream::connect(address).await.ok()?);
    let said = stream.write_all(format!("{greeting}\n").as_bytes()).await;
    let answer = line(&mut stream).await.ok().filter(|_| said.is_ok())?;
    (answer.trim_end() == greeting).then_some(First(stream))
}

/// Finds the first task.
pub(super) async fn find(task: &Task) -> Result<First, Failure> {
    let greeting = greeting(task);
    let search = async {
        loop {
            for host in &task.hosts {
                let Ok(Some(ip)) = timeout(ANSWER, address_of(host)).await else {
                    continue;
                };
                for port in &task.ports {
                    if let Ok(Some(first)) = timeout(ANSWER, greet((ip, *port), &greeting)).await {
                        return first;
                    }
                }
            }
            // Nothing tells when the first task begins to listen on its machine.
            sleep(PAUSE).await;
        }
    };
    timeout(MEET, search).await.map_err(|_| {
        Failure::failed(format!(
            "the first task of step {} was not found within {} s, at {} and ports {:?}",
            task.step,
            MEET.as_secs(),
            task.hosts.join(" or "),
            task.ports
        ))
    })
}

async fn line(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    match stream.read_line(&mut line).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(line),
    }
}

fn gone() -> Failure {
    Failure::failed("the first task is gone, and with it the run")
}

impl First {
    /// Waits until the first task has read its job, however long that takes.
    pub(super) async fn wanted(&mut self) -> Result<Heard, Failure> {
        let line = line(&mut self.0).await.map_err(|_| gone())?;
        if let Ok(code) = line.trim_end().parse() {
            return Ok(Heard::End(code));
        }
        serde_json::from_str(&line)
            .map(Heard::Wanted)
            .map_err(|_| gone())
    }

    /// Waits for the end of the run, and returns its exit code.
    pub(super) async fn end(&mut self) -> Result<u8, Failure> {
        let line = line(&mut self.0).await.ok();
        let code = line.and_then(|line| line.trim_end().parse().ok());
        code.ok_or_else(gone)
    }
}

#[cfg(test)]
mod tests {
    use std::process::ExitCode;

    use super::*;

    fn task(number: u32, ports: &[u16]) -> Task {
        Task {
            number,
            num_tasks: 3,
            number_here: 0,
            step: "7.0".to_owned(),
            hosts: vec!["127.0.0.1".to_owned()],
            ports: ports.to_vec(),
        }
    }

    /// Ports that were free a moment ago.
    async fn ports() -> Vec<u16> {
        let taken = [
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        ];
        taken.map(|one| one.local_addr().unwrap().port()).to_vec()
    }

    #[tokio::test]
    async fn tasks_meet_where_another_program_has_the_first_port() {
        let ports = ports().await;
        let stranger = TcpListener::bind(("0.0.0.0", ports[0])).await.unwrap();
        let strangers = tokio::spawn(async move {
            // Takes connections, and ends them.
            while stranger.accept().await.is_ok() {}
        });
        let wanted = Wanted {
            join: vec!["10.0.0.1:4600".to_owned()],
            slots: 2,
            threads: 4,
            gpus: "none".to_owned(),
        };
        let others = [1, 2].map(|number| {
            let (task, wanted) = (task(number, &ports), wanted.clone());
            tokio::spawn(async move {
                let mut first = find(&task).await.unwrap();
                let heard = first.wanted().await.unwrap();
                assert!(matches!(heard, Heard::Wanted(heard) if heard == wanted));
                first.end().await.unwrap()
            })
        });
        let meeting = Meeting::open(&task(0, &ports)).await.unwrap();
        assert!(meeting.host().await.unwrap().is_loopback());
        meeting.ask(wanted);
        meeting.end(&Ok(ExitCode::from(130))).await;
        assert!(*meeting.are_gone.borrow());
        for other in others {
            assert_eq!(other.await.unwrap(), 130);
        }
        strangers.abort();
    }

    #[tokio::test]
    async fn a_run_that_ends_before_it_begins_ends_all_tasks() {
        let ports = ports().await;
        let meeting = Meeting::open(&task(0, &ports)).await.unwrap();
        let others = [1, 2].map(|number| {
            let task = task(number, &ports);
            tokio::spawn(async move { find(&task).await.unwrap().wanted().await.unwrap() })
        });
        meeting
            .end(&Err(Failure::bad_input("a misspelt key")))
            .await;
        for other in others {
            assert!(matches!(other.await.unwrap(), Heard::End(2)));
        }
    }
}
