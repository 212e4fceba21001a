//! Tests that a worker finds the leader through any of its configured coordinators and follows
//! leader changes.

use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_proto::v1::workers_server::{Workers, WorkersServer};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::Stream;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Request;
use tonic::transport::Server;

use super::*;

/// A generous timeout, because the machine may be busy.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Sends messages over the control stream of a worker.
type Directives = mpsc::UnboundedSender<Result<v1::ToWorker, Status>>;

/// A coordinator that is the leader if `leader` is its own address. Otherwise it rejects workers
/// and redirects them to the leader.
struct FakeCoordinator {
    address: String,
    leader: watch::Receiver<String>,
    /// Receives the control streams that this coordinator accepts.
    accepted_streams: mpsc::UnboundedSender<(String, Directives)>,
    num_rejected: Arc<AtomicUsize>,
    is_too_old: bool,
}

impl FakeCoordinator {
    fn check_leader(&self) -> Result<(), Status> {
        let leader = self.leader.borrow();
        if *leader == self.address {
            return Ok(());
        }
        self.num_rejected.fetch_add(1, Ordering::Relaxed);
        Err(leader::not_leader(
            (!leader.is_empty()).then_some(leader.as_str()),
        ))
    }
}

#[tonic::async_trait]
impl Workers for FakeCoordinator {
    type ControlStream = Replies<v1::ToWorker>;
    type BulkStream = Replies<v1::RecordAck>;

    async fn control(
        &self,
        _: Request<Streaming<v1::FromWorker>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        self.check_leader()?;
        let (sender, receiver) = mpsc::unbounded_channel();
        // The test may have finished already.
        let _ = self.accepted_streams.send((self.address.clone(), sender));
        let directives = UnboundedReceiverStream::new(receiver);
        Ok(Response::new(Box::pin(directives)))
    }

    async fn bulk(
        &self,
        _: Request<Streaming<v1::BulkItem>>,
    ) -> Result<Response<Self::BulkStream>, Status> {
        self.check_leader()?;
        let mut response: Response<Self::BulkStream> =
            Response::new(Box::pin(tokio_stream::pending()));
        if !self.is_too_old {
            let metadata = response.metadata_mut();
            metadata.insert(leader::ACKNOWLEDGES_OUTPUT_KEY, 1.into());
        }
        Ok(response)
    }
}

/// Several coordinators, and a worker that is looking for the leader.
struct Group {
    accepted_streams: mpsc::UnboundedReceiver<(String, Directives)>,
    sender: mpsc::UnboundedSender<(String, Directives)>,
    cancel: CancellationToken,
    /// The events that the connection task sends. These tests read them in place of the worker.
    events: Option<mpsc::UnboundedReceiver<TaskEvent>>,
    is_too_old: bool,
}

impl Group {
    fn new() -> Self {
        let (sender, accepted_streams) = mpsc::unbounded_channel();
        Self {
            accepted_streams,
            sender,
            cancel: CancellationToken::new(),
            events: None,
            is_too_old: false,
        }
    }

    /// Starts a coordinator that considers `leader` the leader. Returns its address and a counter
    /// of rejected streams.
    async fn start(&self, leader: &watch::Sender<String>) -> (String, Arc<AtomicUsize>) {
        let (listener, address) = listen().await;
        let num_rejected = Arc::new(AtomicUsize::new(0));
        let fake = FakeCoordinator {
            address: address.clone(),
            leader: leader.subscribe(),
            accepted_streams: self.sender.clone(),
            num_rejected: num_rejected.clone(),
            is_too_old: self.is_too_old,
        };
        let server = Server::builder().add_service(WorkersServer::new(fake));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        (address, num_rejected)
    }

    fn join(&mut self, addresses: &[&str]) {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let members = Members::load(addresses.clone(), tempfile::tempdir().unwrap().path());
        let (events, receiver) = mpsc::unbounded_channel();
        self.events = Some(receiver);
        let resolver = LeaderResolver::new(addresses).unwrap();
        tokio::spawn(maintain_connection(
            resolver,
            members,
            Connector::default(),
            HostOptions::default(),
            events,
            self.cancel.clone(),
        ));
    }

    /// Returns the next coordinator that accepts the worker, and its control stream.
    async fn next_accepted(&mut self) -> (String, Directives) {
        let next_accepted = tokio::time::timeout(TEST_TIMEOUT, self.accepted_streams.recv()).await;
        next_accepted
            .expect("a coordinator accepts the worker in time")
            .expect("the channel is open")
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns an address that was free a moment ago, so nothing is listening on it.
async fn dead_address() -> String {
    listen().await.1
}

#[tokio::test]
async fn worker_finds_the_leader_and_follows_leader_changes() {
    let mut group = Group::new();
    let leader = watch::Sender::new(String::new());
    let (a, num_rejected) = group.start(&leader).await;
    let (b, _) = group.start(&leader).await;
    let (c, _) = group.start(&leader).await;
    leader.send_replace(b.clone());
    group.join(&[&a, &dead_address().await]);
    let (accepted_by, directives) = group.next_accepted().await;
    assert_eq!(accepted_by, b);
    let rejected_before = num_rejected.load(Ordering::Relaxed);

    leader.send_replace(c.clone());
    directives.send(Err(leader::not_leader(Some(&c)))).unwrap();
    let (accepted_by, directives) = group.next_accepted().await;
    assert_eq!(accepted_by, c);
    assert_eq!(num_rejected.load(Ordering::Relaxed), rejected_before);

    // The leader exits without naming a successor, but the configured coordinators know the new
    // leader.
    leader.send_replace(b.clone());
    drop(directives);
    assert_eq!(group.next_accepted().await.0, b);
}

#[tokio::test]
async fn worker_skips_unreachable_and_unresponsive_coordinators() {
    let mut group = Group::new();
    let leader = watch::Sender::new(String::new());
    let (b, _) = group.start(&leader).await;
    leader.send_replace(b.clone());
    // The kernel accepts connections on this port, but nothing responds.
    let (_silent, silent) = listen().await;
    group.join(&[&dead_address().await, &silent, &b]);
    assert_eq!(group.next_accepted().await.0, b);
}

#[tokio::test]
async fn redirect_to_an_unreachable_leader_does_not_displace_other_coordinators() {
    let mut group = Group::new();
    let stale_leader = watch::Sender::new(dead_address().await);
    let real_leader = watch::Sender::new(String::new());
    let (a, _) = group.start(&stale_leader).await;
    let (b, _) = group.start(&real_leader).await;
    real_leader.send_replace(b.clone());
    group.join(&[&a, &b]);
    assert_eq!(group.next_accepted().await.0, b);
}

/// A worker never gives up on a coordinator that responds within this time.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(1);

/// Connects the worker twice and returns its events. Each time, the first coordinator rejects the
/// worker and the second accepts it.
async fn task_events() -> Vec<&'static str> {
    let mut group = Group::new();
    let leader = watch::Sender::new(String::new());
    let (a, _) = group.start(&leader).await;
    let (b, _) = group.start(&leader).await;
    leader.send_replace(b.clone());
    group.join(&[&a]);
    let (_, directives) = group.next_accepted().await;
    // If that was slow, the worker may have disconnected and reconnected already.
    let _ = directives.send(Err(Status::unavailable("shutting down")));
    drop(directives);
    group.next_accepted().await;
    let receiver = group.events.as_mut().unwrap();
    let mut events = Vec::new();
    while let Ok(event) = receiver.try_recv() {
        events.push(match event {
            TaskEvent::Connecting(..) => continue,
            TaskEvent::Connected { .. } => "connected",
            TaskEvent::AcceptsLogs(_) => "accepts logs",
            TaskEvent::Disconnected => "disconnected",
            _ => "other",
        });
    }
    events
}

#[tokio::test]
async fn log_lines_wait_until_a_coordinator_accepts_them() {
    // The first coordinator rejects the worker and the second accepts it; then this repeats.
    let expected = [
        "connected",
        "disconnected",
        "connected",
        "accepts logs",
        "disconnected",
        "connected",
        "disconnected",
        "connected",
    ];
    loop {
        let start_time = Instant::now();
        let events = task_events().await;
        if events.get(..expected.len()) == Some(&expected[..]) {
            return;
        }
        // The worker gives up on a slow coordinator, which produces different events.
        assert!(start_time.elapsed() >= MIN_ATTEMPT_TIME, "{events:?}");
    }
}

#[tokio::test]
async fn coordinator_that_would_not_acknowledge_logs_is_left() {
    let mut group = Group::new();
    group.is_too_old = true;
    let leader = watch::Sender::new(String::new());
    let (address, _) = group.start(&leader).await;
    leader.send_replace(address.clone());
    group.join(&[&address]);
    // The coordinator keeps its stream open, so only the worker can end it.
    let _stream = group.next_accepted().await;
    let mut events = group.events.take().unwrap();
    loop {
        match events.recv().await.unwrap() {
            TaskEvent::Disconnected => break,
            event => assert!(!matches!(event, TaskEvent::AcceptsLogs(_))),
        }
    }
}

#[tokio::test]
async fn connection_that_the_worker_closes_stays_open_until_both_streams_end() {
    let stream = async |has_ended: bool| {
        if has_ended {
            Status::unavailable("closed")
        } else {
            std::future::pending().await
        }
    };
    for (control, bulk) in [(true, false), (false, true), (true, true)] {
        for is_closed_by_worker in [false, true] {
            let closed = wait_for_close(stream(control), stream(bulk), || is_closed_by_worker);
            let is_closed = tokio::select! {
                biased;
                _ = closed => true,
                () = std::future::ready(()) => false,
            };
            assert_eq!(is_closed, !is_closed_by_worker || control && bulk);
        }
    }
}
