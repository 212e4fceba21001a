//! Tests that a worker finds the leader through any of its configured coordinators and follows
//! leader changes.

use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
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
const DEADLINE: Duration = Duration::from_secs(20);

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Sends messages over the control stream of a worker.
type Orders = mpsc::UnboundedSender<Result<v1::ToWorker, Status>>;

/// A coordinator that is the leader if `leader` is its own address. Otherwise it rejects workers
/// and redirects them to the leader.
struct FakeCoordinator {
    address: String,
    leader: watch::Receiver<String>,
    /// Receives the control streams that this coordinator accepts.
    opened: mpsc::UnboundedSender<(String, Orders)>,
    num_refused: Arc<AtomicUsize>,
}

impl FakeCoordinator {
    fn must_lead(&self) -> Result<(), Status> {
        let leader = self.leader.borrow();
        if *leader == self.address {
            return Ok(());
        }
        self.num_refused.fetch_add(1, Ordering::Relaxed);
        Err(leader::not_leading(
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
        self.must_lead()?;
        let (sender, receiver) = mpsc::unbounded_channel();
        // The test may have finished already.
        let _ = self.opened.send((self.address.clone(), sender));
        let orders = UnboundedReceiverStream::new(receiver);
        Ok(Response::new(Box::pin(orders)))
    }

    async fn bulk(
        &self,
        _: Request<Streaming<v1::BulkItem>>,
    ) -> Result<Response<Self::BulkStream>, Status> {
        self.must_lead()?;
        Ok(Response::new(Box::pin(tokio_stream::pending())))
    }
}

/// Several coordinators, and a worker that is looking for the leader.
struct Group {
    opened: mpsc::UnboundedReceiver<(String, Orders)>,
    sender: mpsc::UnboundedSender<(String, Orders)>,
    ended: CancellationToken,
    /// The events of the worker's task, which no hub reads.
    events: Option<mpsc::UnboundedReceiver<TaskEvent>>,
}

impl Group {
    fn new() -> Self {
        let (sender, opened) = mpsc::unbounded_channel();
        Self {
            opened,
            sender,
            ended: CancellationToken::new(),
            events: None,
        }
    }

    /// Starts a coordinator that considers `leader` the leader. Returns its address and a counter
    /// of rejected streams.
    async fn start(&self, leader: &watch::Sender<String>) -> (String, Arc<AtomicUsize>) {
        let (listener, address) = listen().await;
        let num_refused = Arc::new(AtomicUsize::new(0));
        let fake = FakeCoordinator {
            address: address.clone(),
            leader: leader.subscribe(),
            opened: self.sender.clone(),
            num_refused: num_refused.clone(),
        };
        let server = Server::builder().add_service(WorkersServer::new(fake));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        (address, num_refused)
    }

    fn join(&mut self, given: &[&str]) {
        let given = given.iter().map(ToString::to_string).collect();
        let (events, receiver) = mpsc::unbounded_channel();
        self.events = Some(receiver);
        let route = Route::new(given).unwrap();
        tokio::spawn(keep_connected(
            route,
            HostOptions::default(),
            events,
            self.ended.clone(),
        ));
    }

    /// Returns the next coordinator that accepts the worker, and its control stream.
    async fn taken(&mut self) -> (String, Orders) {
        let taken = tokio::time::timeout(DEADLINE, self.opened.recv()).await;
        taken
            .expect("a coordinator accepts the worker in time")
            .expect("the channel is open")
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns an address that was free a moment ago, so nothing is listening on it.
async fn nowhere() -> String {
    listen().await.1
}

#[tokio::test]
async fn worker_finds_the_leader_and_follows_leader_changes() {
    let mut group = Group::new();
    let leader = watch::Sender::new(String::new());
    let (a, num_refused) = group.start(&leader).await;
    let (b, _) = group.start(&leader).await;
    let (c, _) = group.start(&leader).await;
    leader.send_replace(b.clone());
    group.join(&[&a, &nowhere().await]);
    let (taken_by, orders) = group.taken().await;
    assert_eq!(taken_by, b);
    let refused_before = num_refused.load(Ordering::Relaxed);

    leader.send_replace(c.clone());
    orders.send(Err(leader::not_leading(Some(&c)))).unwrap();
    let (taken_by, orders) = group.taken().await;
    assert_eq!(taken_by, c);
    assert_eq!(num_refused.load(Ordering::Relaxed), refused_before);

    // The leader exits without naming a successor, but the configured coordinators know the new
    // leader.
    leader.send_replace(b.clone());
    drop(orders);
    assert_eq!(group.taken().await.0, b);
}

#[tokio::test]
async fn worker_skips_unreachable_and_unresponsive_coordinators() {
    let mut group = Group::new();
    let leader = watch::Sender::new(String::new());
    let (b, _) = group.start(&leader).await;
    leader.send_replace(b.clone());
    // The kernel accepts connections on this port, but nothing responds.
    let (_silent, silent) = listen().await;
    group.join(&[&nowhere().await, &silent, &b]);
    assert_eq!(group.taken().await.0, b);
}

#[tokio::test]
async fn redirect_to_an_unreachable_leader_does_not_displace_other_coordinators() {
    let mut group = Group::new();
    let wrong = watch::Sender::new(nowhere().await);
    let right = watch::Sender::new(String::new());
    let (a, _) = group.start(&wrong).await;
    let (b, _) = group.start(&right).await;
    right.send_replace(b.clone());
    group.join(&[&a, &b]);
    assert_eq!(group.taken().await.0, b);
}

/// A worker never gives up on a coordinator that responds within this time.
const LONG: Duration = Duration::from_secs(1);

/// Returns the events from two rounds in which the first coordinator rejects the worker and the
/// second one accepts it.
async fn task_events() -> Vec<&'static str> {
    let mut group = Group::new();
    let leader = watch::Sender::new(String::new());
    let (a, _) = group.start(&leader).await;
    let (b, _) = group.start(&leader).await;
    leader.send_replace(b.clone());
    group.join(&[&a]);
    let (_, orders) = group.taken().await;
    // If that was slow, the worker may have disconnected and reconnected already.
    let _ = orders.send(Err(Status::unavailable("shutting down")));
    drop(orders);
    group.taken().await;
    let receiver = group.events.as_mut().unwrap();
    let mut events = Vec::new();
    while let Ok(event) = receiver.try_recv() {
        events.push(match event {
            TaskEvent::Connected { .. } => "connected",
            TaskEvent::AcceptsLogs(_) => "takes logs",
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
        "takes logs",
        "disconnected",
        "connected",
        "disconnected",
        "connected",
    ];
    loop {
        let began = Instant::now();
        let events = task_events().await;
        if events.get(..expected.len()) == Some(&expected[..]) {
            return;
        }
        // The worker gives up on a slow coordinator, which produces different events.
        assert!(began.elapsed() >= LONG, "{events:?}");
    }
}
