//! Tests of the event loop. They cover registration changes, and a process that keeps its
//! connections and log when it moves to a new world.
//!
//! A generation is the number of a world. A standby, which is waiting to join one, has generation
//! 0. A job's history is an id that increases at each rollback or resubmission.

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_proto::frame;
use tokio::net::TcpListener;
use v1::from_rank::Message as FromRank;
use v1::to_rank::Message as ToRank;

use super::*;
use crate::probe::{Libraries, ProbeResult};
use crate::registry::ProcessRegistry;

/// A generous timeout, because the machine may be busy.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn key(generation: u64, rank: u32) -> v1::RankKey {
    v1::RankKey {
        job: "job".to_owned(),
        history: 1,
        generation,
        rank,
        process: 7,
    }
}

fn usage_reporter() -> UsageReporter {
    UsageReporter::start(watch::Sender::default(), PathBuf::new(), Vec::new()).unwrap()
}

fn assignment(key: &v1::RankKey) -> v1::Assignment {
    v1::Assignment {
        job: key.job.clone(),
        history: key.history,
        generation: key.generation,
        rank: key.rank,
        process: key.process,
        ..Default::default()
    }
}

fn record(step: u64) -> v1::StepRecord {
    let applied = v1::StepApplied {
        step,
        ..Default::default()
    };
    v1::StepRecord {
        key: Some(key(1, 2)),
        time: 0.0,
        record: Some(v1::step_record::Record::Applied(applied)),
    }
}

fn ack(history: u64) -> v1::RecordAck {
    v1::RecordAck {
        job: "job".to_owned(),
        history,
        step: 4,
        evaluated: false,
        output_line: 0,
    }
}

fn send_frame(stream: &mut TcpStream, message: FromRank) {
    let message = v1::FromRank {
        message: Some(message),
    };
    stream.write_all(&frame::encode(&message)).unwrap();
}

fn receive(stream: &mut TcpStream) -> Option<ToRank> {
    frame::read::<v1::ToRank>(stream)
        .unwrap()
        .and_then(|received| received.message)
}

fn connect_rank(address: SocketAddr, token: &[u8], bulk: bool) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let hello = v1::RankHello {
        token: token.to_vec(),
        key: Some(key(0, 0)),
        bulk,
        is_new: true,
        is_for_files: false,
    };
    send_frame(&mut stream, FromRank::Hello(hello));
    stream
}

async fn recv_in_time<T>(messages: impl Future<Output = Option<T>>) -> T {
    let message = tokio::time::timeout(TEST_TIMEOUT, messages).await;
    message
        .expect("a message arrives in time")
        .expect("the event loop is running")
}

async fn wait_for(path: &Path) -> String {
    recv_in_time(async {
        loop {
            match std::fs::read_to_string(path) {
                Ok(text) => return Some(text),
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    })
    .await
}

/// Creates a fake rank executable. It writes its environment to a file and prints a line once the
/// file `proceed` exists.
fn fake_program(folder: &Path) -> PathBuf {
    let program = folder.join("program");
    let script = format!(
        "#!/bin/sh\ncd {}\necho waiting\nenv > new && mv new environment\n\
         while [ ! -e proceed ]; do sleep 0.01; done\necho running\nexec sleep 1000\n",
        folder.display()
    );
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    program
}

fn launch_options(folder: &Path) -> LaunchOptions {
    LaunchOptions {
        program: fake_program(folder),
        rank_listener: folder.join("rank-listener"),
        host: IpAddr::V4(Ipv4Addr::LOCALHOST),
        interface: None,
        threads: 1,
        inherits_stdin: false,
        orphan_timeout: Duration::from_secs(30),
        gpus: Vec::new(),
        gpus_by_bus: Vec::new(),
        gpu_set: String::new(),
        shares_gpus: false,
        logs: folder.join("logs"),
        registry: Arc::new(ProcessRegistry::load(&folder.join("ranks")).unwrap()),
        state_folder: folder.to_owned(),
        limiter: crate::limits::Limiter::new(crate::limits::BaseGroup::Own, true),
        libraries: Libraries::default(),
        isolation: crate::isolation::Isolation::None,
        has_private_checkpoints: false,
        cluster_id: tokio::sync::watch::Sender::default(),
    }
}

/// Returns an event loop with no running tasks.
fn idle_event_loop(folder: &Path) -> EventLoop {
    let (events, _) = mpsc::unbounded_channel();
    let worker = v1::RegisterWorker {
        num_devices: 2,
        host: "127.0.0.1".to_owned(),
        ..Default::default()
    };
    EventLoop::new(worker, launch_options(folder), usage_reporter(), events)
}

/// Returns the registration that the event loop sends on new streams.
fn registration(event_loop: &mut EventLoop) -> v1::RegisterWorker {
    let (control, mut outgoing) = mpsc::unbounded_channel();
    let (records, _) = mpsc::unbounded_channel();
    event_loop.handle(TaskEvent::Disconnected);
    event_loop.handle(TaskEvent::Connected { control, records });
    match outgoing.try_recv() {
        Ok(ToCoordinator::Hello(hello)) => hello.worker.unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_address_is_registered_once_ranks_have_exited() {
    let folder = tempfile::tempdir().unwrap();
    let mut event_loop = idle_event_loop(folder.path());
    // The addresses are reserved for documentation, and no machine has them.
    let address = |last| IpAddr::from([203, 0, 113, last]);
    event_loop.handle(TaskEvent::HostAddress(address(3)));
    assert_eq!(
        registration(&mut event_loop).host,
        "127.0.0.1",
        "the old address is still local"
    );
    event_loop.launch.host = address(2);
    event_loop.handle(TaskEvent::HostAddress(address(3)));
    assert_eq!(registration(&mut event_loop).host, "203.0.113.3");

    let process = Process::new(key(1, 2), String::new());
    event_loop
        .processes
        .insert(process_key(&key(1, 2)), process);
    event_loop.handle(TaskEvent::HostAddress(address(4)));
    assert_eq!(registration(&mut event_loop).host, "203.0.113.3");
    event_loop.processes.clear();
    event_loop.move_to_next_host();
    assert!(event_loop.control.is_none(), "the worker registers again");
    assert_eq!(registration(&mut event_loop).host, "203.0.113.4");
    assert_eq!(event_loop.launch.host, address(4));
}

#[test]
fn worker_that_cannot_start_ranks_offers_nothing_until_its_ranks_exit() {
    let folder = tempfile::tempdir().unwrap();
    let [library, newer] = ["libc.so.6", "newer"].map(|name| folder.path().join(name));
    std::fs::write(&library, "old").unwrap();
    let mut event_loop = idle_event_loop(folder.path());
    event_loop.launch.libraries = Libraries::from_paths(std::iter::once(library.clone()));
    let process = Process::new(key(1, 2), String::new());
    event_loop
        .processes
        .insert(process_key(&key(1, 2)), process);
    assert_eq!(registration(&mut event_loop).num_devices, 2);

    std::fs::write(&newer, "newer").unwrap();
    std::fs::rename(&newer, &library).unwrap();
    let other = v1::RankKey {
        process: 8,
        ..key(1, 0)
    };
    event_loop.start_rank(other.clone(), None, JobInputs::default());
    assert_eq!(event_loop.processes.len(), 1, "the rank is not started");
    assert!(event_loop.control.is_none(), "the worker registers again");
    assert_eq!(registration(&mut event_loop).num_devices, 0);
    event_loop.start_rank(other, None, JobInputs::default());
    assert!(
        event_loop.control.is_some(),
        "an unchanged offer is not registered again"
    );

    event_loop.processes.clear();
    event_loop.on_probe_finished(Ok(ProbeResult {
        class: v1::NumericsClass::default(),
        libraries: Libraries::from_paths(std::iter::once(library)),
    }));
    assert_eq!(registration(&mut event_loop).num_devices, 2);
}

async fn next_line(items: &mut mpsc::Receiver<v1::bulk_item::Item>) -> v1::LogLine {
    match recv_in_time(items.recv()).await {
        v1::bulk_item::Item::Log(line) => line,
        other => panic!("expected a line, got {other:?}"),
    }
}

#[tokio::test]
async fn output_of_a_rank_that_exits_before_logs_are_accepted_is_sent_before_the_worker_exits() {
    let folder = tempfile::tempdir().unwrap();
    let launch = launch_options(folder.path());
    std::fs::write(&launch.program, "#!/bin/sh\necho 1\necho 2\necho 3\n").unwrap();
    let (events, receiver) = mpsc::unbounded_channel();
    let report = |event| events.send(event).expect("the event loop is running");
    let shutdown = Shutdown::default();
    let worker = v1::RegisterWorker::default();
    let event_loop = EventLoop::new(worker, launch, usage_reporter(), events.clone());
    let event_loop = tokio::spawn(event_loop.run(receiver, shutdown.clone()));
    let (control, mut outgoing) = mpsc::unbounded_channel();
    let (records, _records) = mpsc::unbounded_channel();
    report(TaskEvent::Connected { control, records });
    let assignment = FromCoordinator::Assignment(assignment(&key(1, 2)));
    report(TaskEvent::FromCoordinator(assignment));
    while !matches!(
        recv_in_time(outgoing.recv()).await,
        ToCoordinator::Exited(_)
    ) {}
    shutdown.graceful.cancel();
    while !matches!(
        recv_in_time(outgoing.recv()).await,
        ToCoordinator::ShuttingDown(_)
    ) {}

    // The queue is shorter than the output.
    let (lines, mut received_lines) = mpsc::channel(1);
    report(TaskEvent::AcceptsLogs(LogSender(lines)));
    for expected in ["1", "2", "3"] {
        assert_eq!(next_line(&mut received_lines).await.text, expected);
    }
    let last = recv_in_time(received_lines.recv()).await;
    assert!(
        matches!(last, v1::bulk_item::Item::LogClosed(_)),
        "{last:?}"
    );
    assert_eq!(received_lines.recv().await, None);
    assert!(!event_loop.is_finished(), "it waits for the coordinator");
    report(TaskEvent::Disconnected);
    event_loop.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn process_keeps_its_connections_and_log_across_worlds() {
    let folder = std::env::temp_dir().join(format!("muster-event-loop-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let launch = launch_options(&folder);
    let address = listener.local_addr().unwrap();
    let (events, receiver) = mpsc::unbounded_channel();
    let report = |event| events.send(event).expect("the event loop is running");
    let shutdown = Shutdown::default();
    tokio::spawn(crate::rank_listener::accept(
        listener,
        events.clone(),
        mpsc::unbounded_channel().0,
        shutdown.graceful.clone(),
    ));
    let event_loop = EventLoop::new(
        v1::RegisterWorker::default(),
        launch,
        usage_reporter(),
        events.clone(),
    );
    let event_loop = tokio::spawn(event_loop.run(receiver, shutdown.clone()));
    let (control, mut outgoing) = mpsc::unbounded_channel();
    let (records, mut received_records) = mpsc::unbounded_channel();
    let (lines, mut received_lines) = mpsc::channel(9);
    report(TaskEvent::Connected { control, records });
    report(TaskEvent::AcceptsLogs(LogSender(lines)));
    let mut next_message = async || {
        loop {
            match recv_in_time(outgoing.recv()).await {
                ToCoordinator::Hello(_)
                | ToCoordinator::Heartbeat(_)
                | ToCoordinator::LogOpened(_) => {}
                message => return message,
            }
        }
    };

    let standby = assignment(&key(0, 0));
    report(TaskEvent::FromCoordinator(FromCoordinator::Assignment(
        standby.clone(),
    )));
    let ToCoordinator::Started(started) = next_message().await else {
        panic!("the process did not start")
    };
    assert_eq!(started.key, Some(key(0, 0)));
    let environment = wait_for(&folder.join("environment")).await;
    let variable = |name: &str| {
        let mut lines = environment.lines();
        lines.find_map(|line| Some(line.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    };
    assert_eq!(variable("MUSTER_RANK_PROCESS").as_deref(), Some("7"));
    let token = variable("MUSTER_RANK_TOKEN").unwrap();
    assert_eq!(receive(&mut connect_rank(address, b"guess", false)), None);
    let mut control = connect_rank(address, token.as_bytes(), false);
    let mut bulk = connect_rank(address, token.as_bytes(), true);
    assert_eq!(receive(&mut control), Some(ToRank::Assignment(standby)));
    let line = next_line(&mut received_lines).await;
    assert_eq!((line.text.as_str(), line.key), ("waiting", Some(key(0, 0))));

    let rank_assignment = assignment(&key(1, 2));
    report(TaskEvent::FromCoordinator(FromCoordinator::Assignment(
        rank_assignment.clone(),
    )));
    assert_eq!(
        receive(&mut control),
        Some(ToRank::Assignment(rank_assignment))
    );
    std::fs::write(folder.join("proceed"), "").unwrap();
    let line = next_line(&mut received_lines).await;
    assert_eq!((line.text.as_str(), line.key), ("running", Some(key(1, 2))));

    // A process may report for any of its own worlds, but not for another process.
    let rank_report = |key| v1::RankReport {
        key: Some(key),
        report: Some(v1::rank_report::Report::Ready(v1::Ready::default())),
    };
    let other = v1::RankKey {
        process: 8,
        ..key(1, 2)
    };
    for key in [other, key(0, 0), key(1, 2)] {
        send_frame(&mut control, FromRank::Report(rank_report(key)));
    }
    for own_key in [key(0, 0), key(1, 2)] {
        assert_eq!(
            next_message().await,
            ToCoordinator::Report(rank_report(own_key))
        );
    }

    for step in [4, 4, 5] {
        send_frame(&mut bulk, FromRank::Record(record(step)));
    }
    for step in [4, 5] {
        assert_eq!(recv_in_time(received_records.recv()).await, record(step));
    }
    report(TaskEvent::Ack(ack(2)));
    report(TaskEvent::Ack(ack(1)));
    assert_eq!(receive(&mut bulk), Some(ToRank::Ack(ack(1))));

    report(TaskEvent::FromCoordinator(FromCoordinator::End(
        v1::EndProcess {
            is_awaited: false,
            job: "job".to_owned(),
            process: 7,
        },
    )));
    assert_eq!(receive(&mut control), None);
    assert_eq!(receive(&mut bulk), None);
    report(TaskEvent::Disconnected);
    shutdown.graceful.cancel();
    event_loop.await.unwrap().unwrap();
    let log = std::fs::read_to_string(folder.join("logs/job/p7.log")).unwrap();
    assert_eq!(log, "waiting\nrunning\n");
    std::fs::remove_dir_all(&folder).unwrap();
}
