//! Tests that a client finds the leader from any starting coordinator, and follows leader changes
//! between calls and within streams.

use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use muster_proto::v1::clients_server::{Clients, ClientsServer};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::metadata::MetadataMap;
use tonic::transport::Server;
use tonic::{Response, Status};

use super::*;

/// A timeout that is much longer than any test needs, even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A fake coordinator. It is the leader if `leader` is its own address, and otherwise redirects to
/// the leader. Its responses contain its address.
struct FakeCoordinator {
    address: String,
    leader: watch::Receiver<String>,
    num_rejected: watch::Sender<usize>,
    /// The number of redirects after which `list_jobs` stops responding.
    hangs_after: Option<usize>,
    /// The request ids of all submissions received.
    request_ids: Arc<Mutex<Vec<Vec<u8>>>>,
}

/// Returns the status with which a follower rejects a call.
fn not_leader_status(leader: &str) -> Status {
    leader::not_leader((!leader.is_empty()).then_some(leader))
}

impl FakeCoordinator {
    fn check_leader(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let leader = self.leader.borrow();
        if *leader == self.address
            || metadata
                .get(leader::ALLOW_STALE_KEY)
                .is_some_and(|stale| stale == "1")
        {
            return Ok(());
        }
        self.num_rejected.send_modify(|num| *num += 1);
        Err(not_leader_status(&leader))
    }

    /// Returns a stream of two records, which breaks when the leader changes.
    fn two_records<T: Send + 'static>(
        &self,
        from: u64,
        record: impl Fn(u64, String) -> T,
    ) -> Replies<T> {
        let (sender, receiver) = mpsc::channel(3);
        for seq in from..from + 2 {
            let record = record(seq, self.address.clone());
            assert!(
                sender.try_send(Ok(record)).is_ok(),
                "the channel has capacity"
            );
        }
        let mut leader = self.leader.clone();
        let address = self.address.clone();
        tokio::spawn(async move {
            if let Ok(other) = leader.wait_for(|leader| *leader != address).await {
                // The client may have disconnected.
                let _ = sender.try_send(Err(not_leader_status(&other)));
            }
        });
        Box::pin(ReceiverStream::new(receiver))
    }
}

fn not_implemented<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not used by any test"))
}

#[tonic::async_trait]
impl Clients for FakeCoordinator {
    type EventsStream = Replies<v1::EventRecord>;
    type LogsStream = Replies<v1::LogRecord>;
    type WaitJobsStream = Replies<v1::JobResult>;

    async fn submit_job(
        &self,
        request: Request<v1::SubmitRequest>,
    ) -> Result<Response<v1::SubmitReply>, Status> {
        let id = request.get_ref().request_id.clone();
        self.request_ids.lock().unwrap().push(id);
        self.check_leader(request.metadata())?;
        Ok(Response::new(v1::SubmitReply::default()))
    }

    async fn submit_jobs(
        &self,
        _: Request<v1::SubmitJobsRequest>,
    ) -> Result<Response<v1::SubmitJobsReply>, Status> {
        not_implemented()
    }

    async fn wait_jobs(
        &self,
        _: Request<v1::WaitJobsRequest>,
    ) -> Result<Response<Self::WaitJobsStream>, Status> {
        not_implemented()
    }

    async fn update_job(
        &self,
        _: Request<v1::UpdateJobRequest>,
    ) -> Result<Response<v1::UpdateJobReply>, Status> {
        not_implemented()
    }

    async fn set_policy(
        &self,
        _: Request<v1::SetPolicyRequest>,
    ) -> Result<Response<v1::SetPolicyReply>, Status> {
        not_implemented()
    }

    async fn show_policy(
        &self,
        _: Request<v1::ShowPolicyRequest>,
    ) -> Result<Response<v1::Policy>, Status> {
        not_implemented()
    }

    async fn show_usage(
        &self,
        _: Request<v1::ShowUsageRequest>,
    ) -> Result<Response<v1::UsageReply>, Status> {
        not_implemented()
    }

    async fn list_jobs(
        &self,
        request: Request<v1::ListJobsRequest>,
    ) -> Result<Response<v1::ListJobsReply>, Status> {
        if self.hangs_after == Some(*self.num_rejected.borrow()) {
            std::future::pending::<()>().await;
        }
        self.check_leader(request.metadata())?;
        let job = v1::JobView {
            job: self.address.clone(),
            ..Default::default()
        };
        Ok(Response::new(v1::ListJobsReply {
            jobs: vec![job],
            ..Default::default()
        }))
    }

    async fn events(
        &self,
        request: Request<v1::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        self.check_leader(request.metadata())?;
        let from = request.get_ref().from;
        let record = |seq, json| v1::EventRecord { seq, json };
        Ok(Response::new(self.two_records(from, record)))
    }

    async fn logs(
        &self,
        request: Request<v1::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        self.check_leader(request.metadata())?;
        let from = request.get_ref().from;
        let record = |seq, text| v1::LogRecord {
            seq,
            text,
            ..Default::default()
        };
        Ok(Response::new(self.two_records(from, record)))
    }

    async fn stop_job(
        &self,
        _: Request<v1::StopRequest>,
    ) -> Result<Response<v1::StopReply>, Status> {
        not_implemented()
    }

    async fn scale_job(
        &self,
        _: Request<v1::ScaleRequest>,
    ) -> Result<Response<v1::ScaleReply>, Status> {
        not_implemented()
    }

    async fn drain_node(
        &self,
        _: Request<v1::DrainRequest>,
    ) -> Result<Response<v1::DrainReply>, Status> {
        not_implemented()
    }

    async fn abandon_state(
        &self,
        _: Request<v1::AbandonStateRequest>,
    ) -> Result<Response<v1::AbandonStateReply>, Status> {
        not_implemented()
    }

    async fn show_job(
        &self,
        _: Request<v1::ShowJobRequest>,
    ) -> Result<Response<v1::JobView>, Status> {
        not_implemented()
    }

    async fn show_ledger(
        &self,
        _: Request<v1::ShowLedgerRequest>,
    ) -> Result<Response<v1::LedgerReply>, Status> {
        not_implemented()
    }

    async fn tell_stacks(
        &self,
        _: Request<v1::DumpStacksRequest>,
    ) -> Result<Response<v1::DumpStacksReply>, Status> {
        not_implemented()
    }

    async fn curves(
        &self,
        _: Request<v1::CurvesRequest>,
    ) -> Result<Response<v1::CurvesReply>, Status> {
        not_implemented()
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        not_implemented()
    }
}

/// A test's handle to a fake coordinator.
struct FakeHandle {
    address: String,
    num_rejected: watch::Receiver<usize>,
    request_ids: Arc<Mutex<Vec<Vec<u8>>>>,
}

/// Starts a fake coordinator that reads the leader's address from this channel.
async fn start(leader: &watch::Sender<String>) -> FakeHandle {
    start_with_hang(leader, None).await
}

/// Like `start`, but also sets `hangs_after`.
async fn start_with_hang(leader: &watch::Sender<String>, hangs_after: Option<usize>) -> FakeHandle {
    let (listener, address) = listen().await;
    let fake = FakeCoordinator {
        address: address.clone(),
        leader: leader.subscribe(),
        num_rejected: watch::Sender::new(0),
        hangs_after,
        request_ids: Arc::default(),
    };
    let handle = FakeHandle {
        address,
        num_rejected: fake.num_rejected.subscribe(),
        request_ids: fake.request_ids.clone(),
    };
    let server = Server::builder().add_service(ClientsServer::new(fake));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    handle
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns an address that refuses connections. Its socket stays bound without listening until the
/// process exits, so that no other test's server can get the port.
fn dead_address() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    std::mem::forget(socket);
    address
}

fn client(addresses: &[&str], timeout: Duration) -> Client {
    let addresses = addresses.iter().map(ToString::to_string).collect();
    let options = Options {
        timeout,
        advice: "what to do".to_owned(),
        ..Options::default()
    };
    Client::new(addresses, options).unwrap()
}

/// Returns the address of the coordinator that responds.
async fn responder_address(client: &Client) -> String {
    client.jobs().await.unwrap().remove(0).job
}

/// Runs a check that holds only if no coordinator stalls. A failed check that took a second or more
/// is retried, because the client may have abandoned a slow coordinator.
async fn retry_if_slow(check: impl AsyncFn() -> Result<(), String>) {
    loop {
        let start_time = Instant::now();
        let Err(failure) = check().await else { return };
        assert!(start_time.elapsed() >= Duration::from_secs(1), "{failure}");
    }
}

/// Runs a check that needs time for several attempts, retrying it with longer timeouts.
async fn with_growing_timeout(
    shortest: Duration,
    check: impl AsyncFn(Duration) -> Result<(), String>,
) {
    let mut failures = Vec::new();
    for factor in [1, 4, 16] {
        match check(shortest * factor).await {
            Ok(()) => return,
            Err(failure) => failures.push(failure),
        }
    }
    panic!("{}", failures.join("\n"));
}

/// Lists the jobs, expects a failure, and returns its message.
async fn failure_message(client: &Client) -> String {
    client.jobs().await.unwrap_err().to_string()
}

fn check_contains(text: &str, words: &[&str]) -> Result<(), String> {
    let missing = words.iter().find(|words| !text.contains(**words));
    missing.map_or(Ok(()), |words| Err(format!("no {words:?} in {text:?}")))
}

fn check_eq<T: PartialEq + std::fmt::Debug>(actual: &T, expected: &T) -> Result<(), String> {
    let is_equal = actual == expected;
    is_equal
        .then_some(())
        .ok_or_else(|| format!("{actual:?}, not {expected:?}"))
}

#[tokio::test]
async fn client_follows_redirect_and_stays_with_leader() {
    retry_if_slow(check_follows_leader).await;
}

async fn check_follows_leader() -> Result<(), String> {
    let leader = watch::Sender::new(String::new());
    let a = start(&leader).await;
    let b = start(&leader).await;
    leader.send_replace(b.address.clone());
    let client = client(&[&a.address], TEST_TIMEOUT);
    for _ in 0..3 {
        assert_eq!(responder_address(&client.clone()).await, b.address);
    }
    check_eq(&*a.num_rejected.borrow(), &1)?;
    leader.send_replace(a.address.clone());
    assert_eq!(responder_address(&client).await, a.address);
    check_eq(&*b.num_rejected.borrow(), &1)
}

#[tokio::test]
async fn client_skips_dead_and_unresponsive_coordinators() {
    let leader = watch::Sender::new(String::new());
    let b = start(&leader).await;
    leader.send_replace(b.address.clone());
    // The OS accepts connections to this listener, but nothing responds.
    let (_silent, silent) = listen().await;
    let client = client(&[&dead_address(), &silent, &b.address], TEST_TIMEOUT);
    let start_time = Instant::now();
    assert_eq!(responder_address(&client).await, b.address);
    assert!(start_time.elapsed() >= leader::ATTEMPT_TIMEOUT);
    assert_eq!(responder_address(&client).await, b.address);
}

#[tokio::test]
async fn redirect_to_dead_leader_keeps_configured_coordinators() {
    let stale_leader = watch::Sender::new(dead_address());
    let real_leader = watch::Sender::new(String::new());
    let a = start(&stale_leader).await;
    let b = start(&real_leader).await;
    real_leader.send_replace(b.address.clone());
    let multi_client = client(&[&a.address, &b.address], TEST_TIMEOUT);
    assert_eq!(responder_address(&multi_client).await, b.address);

    // The only configured coordinator is retried until it becomes the leader.
    let mut refusals = a.num_rejected.clone();
    let address = a.address.clone();
    tokio::spawn(async move {
        refusals.wait_for(|num| *num > 3).await.unwrap();
        stale_leader.send_replace(address);
    });
    let single_client = client(&[&a.address], TEST_TIMEOUT);
    assert_eq!(responder_address(&single_client).await, a.address);
}

#[tokio::test]
async fn retry_keeps_its_request_id() {
    retry_if_slow(check_retry_keeps_id).await;
}

async fn check_retry_keeps_id() -> Result<(), String> {
    let no_leader = watch::Sender::default();
    let real_leader = watch::Sender::default();
    let a = start(&no_leader).await;
    let b = start(&real_leader).await;
    real_leader.send_replace(b.address.clone());
    let client = client(&[&a.address, &b.address], TEST_TIMEOUT);
    assert!(client.submit(v1::Submit::default()).await.is_ok());
    let first = a.request_ids.lock().unwrap();
    let second = b.request_ids.lock().unwrap();
    check_eq(&(first.len(), first[0].len()), &(1, 16))?;
    check_eq(&*first, &*second)
}

#[tokio::test]
async fn streams_resume_on_new_leader_after_last_record() {
    let leader = watch::Sender::new(String::new());
    let a = start(&leader).await;
    let b = start(&leader).await;
    leader.send_replace(a.address.clone());
    let client = client(&[&a.address], TEST_TIMEOUT);
    let mut events = client.events("digits", 5, true);
    let mut logs = client.logs(v1::LogsRequest {
        from: 7,
        follow: true,
        ..Default::default()
    });
    for (num_read, expected_leader) in [(0, &a), (1, &a), (2, &b), (3, &b)] {
        if num_read == 2 {
            leader.send_replace(b.address.clone());
        }
        let event = events.next().await.unwrap().unwrap();
        assert_eq!(
            (event.seq, &event.json),
            (5 + num_read, &expected_leader.address)
        );
        let line = logs.next().await.unwrap().unwrap();
        assert_eq!(
            (line.seq, &line.text),
            (7 + num_read, &expected_leader.address)
        );
    }
}

#[tokio::test]
async fn follower_serves_stale_reads() {
    let leader = watch::Sender::new(dead_address());
    let a = start(&leader).await;
    let stale = Client {
        allows_stale: true,
        ..client(&[&dead_address(), &a.address], TEST_TIMEOUT)
    };
    assert_eq!(responder_address(&stale).await, a.address);
    assert_eq!(*a.num_rejected.borrow(), 0);
}

#[tokio::test]
async fn timeout_error_lists_last_failure_of_each_coordinator() {
    with_growing_timeout(Duration::from_secs(1), async |timeout| {
        let a = start(&watch::Sender::new(String::new())).await;
        let dead_address = dead_address();
        let text = failure_message(&client(&[&dead_address, &a.address], timeout)).await;
        let duration = format!("within {} s", timeout.as_secs());
        let refused = format!("{}: there is no leader", a.address);
        let dead = format!("{dead_address}: ");
        check_contains(&text, &[&dead, &refused, &duration, "; what to do"])?;
        assert_eq!(text.matches(&dead_address).count(), 1, "{text}");
        Ok(())
    })
    .await;

    let (_silent, silent) = listen().await;
    let text = failure_message(&client(&[&silent], Duration::from_secs(1))).await;
    let expected =
        format!("the coordinator at {silent} did not respond within 1 s (request timed out)");
    assert!(text.starts_with(&expected), "{text}");
}

#[tokio::test]
async fn attempt_cut_short_by_deadline_keeps_earlier_failure() {
    let no_leader = watch::Sender::new(String::new());
    let hang_failure = async |timeout| {
        let a = start_with_hang(&no_leader, Some(2)).await;
        failure_message(&client(&[&a.address], timeout)).await
    };
    // A coordinator that hangs for a full attempt timeout is reported as timed out, regardless of
    // its earlier responses.
    with_growing_timeout(
        leader::ATTEMPT_TIMEOUT + Duration::from_secs(2),
        async |timeout| check_contains(&hang_failure(timeout).await, &["request timed out"]),
    )
    .await;
    // With a shorter deadline, the last attempt is cut short, so the earlier failure is reported.
    let mut strings = Vec::new();
    for timeout in [1_000, 1_500, 1_900].map(Duration::from_millis) {
        assert!(timeout < leader::ATTEMPT_TIMEOUT);
        let text = hang_failure(timeout).await;
        if text.contains("there is no leader") {
            return;
        }
        strings.push(text);
    }
    panic!("{}", strings.join("\n"));
}
