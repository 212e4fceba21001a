//! Tests of the communicator thread and its handle, using a scripted engine without a device.

use std::sync::atomic::AtomicU64;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const SHORT_TIMEOUT: Duration = Duration::from_millis(20);

/// Controls an engine from a test, and records its calls.
#[derive(Default)]
struct Script {
    is_connected: AtomicBool,
    /// The number of transfers that are allowed to complete.
    completion_limit: AtomicU64,
    num_started: AtomicU64,
    should_fail: AtomicBool,
    /// Whether memory remains in use after an abort.
    is_stuck: AtomicBool,
    /// Whether a clean shutdown hangs.
    hangs_on_close: AtomicBool,
    was_aborted: AtomicBool,
    was_closed: AtomicBool,
}

struct ScriptedEngine(Arc<Script>);

impl TransferEngine for ScriptedEngine {
    fn is_connected(&mut self) -> Result<bool, DeviceTransportError> {
        Ok(self.0.is_connected.load(Ordering::SeqCst))
    }

    fn begin(&mut self, _: &Transfer, _: &StopFlag) -> Result<(), DeviceTransportError> {
        self.0.num_started.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn num_completed(&mut self) -> Result<u64, DeviceTransportError> {
        if self.0.should_fail.load(Ordering::SeqCst) {
            return Err(DeviceTransportError::new("remote process exited"));
        }
        let limit = self.0.completion_limit.load(Ordering::SeqCst);
        Ok(limit.min(self.0.num_started.load(Ordering::SeqCst)))
    }

    fn abort(self) -> bool {
        self.0.was_aborted.store(true, Ordering::SeqCst);
        !self.0.is_stuck.load(Ordering::SeqCst)
    }

    fn close(self, stop: &StopFlag, _: Instant) -> bool {
        let mut backoff = PollBackoff::default();
        while self.0.hangs_on_close.load(Ordering::SeqCst) {
            if stop.is_set() {
                return self.abort();
            }
            backoff.wait();
        }
        self.0.was_closed.store(true, Ordering::SeqCst);
        true
    }
}

fn start_thread() -> (CommunicatorThread, Arc<Script>) {
    let script = Arc::new(Script::default());
    let engine = ScriptedEngine(Arc::clone(&script));
    let communicator = CommunicatorThread::start(move |_| Ok(engine));
    (communicator.expect("a thread"), script)
}

fn start_connected() -> (CommunicatorThread, Arc<Script>) {
    let (communicator, script) = start_thread();
    script.is_connected.store(true, Ordering::SeqCst);
    assert_eq!(communicator.wait_ready(TIMEOUT), Ok(true));
    (communicator, script)
}

fn transfer() -> Transfer {
    Transfer::Exchange(Vec::new())
}

#[test]
fn transfers_complete_in_order_before_clean_shutdown() {
    let (mut communicator, script) = start_connected();
    assert_eq!(communicator.begin(transfer()), Ok(1));
    assert_eq!(communicator.begin(transfer()), Ok(2));
    assert_eq!(communicator.wait(1, SHORT_TIMEOUT), Ok(false));
    script.completion_limit.store(1, Ordering::SeqCst);
    assert_eq!(communicator.wait(1, TIMEOUT), Ok(true));
    assert_eq!(communicator.wait(2, SHORT_TIMEOUT), Ok(false));
    script.completion_limit.store(2, Ordering::SeqCst);
    assert_eq!(communicator.wait(2, TIMEOUT), Ok(true));
    communicator.close(TIMEOUT);
    assert!(script.was_closed.load(Ordering::SeqCst));
    assert!(!script.was_aborted.load(Ordering::SeqCst));
    assert!(
        communicator.begin(transfer()).is_err(),
        "the communicator is shut down"
    );
}

#[test]
fn abort_works_in_every_phase() {
    let (mut communicator, script) = start_thread();
    assert_eq!(communicator.wait_ready(SHORT_TIMEOUT), Ok(false));
    assert!(communicator.abort(TIMEOUT), "while connecting");
    assert!(script.was_aborted.load(Ordering::SeqCst));
    assert!(communicator.wait_ready(SHORT_TIMEOUT).is_err());

    let (mut communicator, script) = start_connected();
    assert_eq!(communicator.begin(transfer()), Ok(1));
    assert!(communicator.abort(TIMEOUT), "while a transfer is in flight");
    assert!(script.was_aborted.load(Ordering::SeqCst));
    assert!(communicator.wait(1, SHORT_TIMEOUT).is_err());

    let (mut communicator, script) = start_connected();
    assert!(communicator.abort(TIMEOUT), "while idle");
    assert!(script.was_aborted.load(Ordering::SeqCst));
    assert!(communicator.abort(TIMEOUT), "a second time");
}

#[test]
fn failure_is_reported_and_memory_is_released_only_after_abort() {
    let (mut communicator, script) = start_connected();
    script.should_fail.store(true, Ordering::SeqCst);
    assert_eq!(communicator.begin(transfer()), Ok(1));
    let failure = DeviceTransportError::new("remote process exited");
    assert_eq!(communicator.wait(1, TIMEOUT), Err(failure.clone()));
    assert_eq!(communicator.begin(transfer()), Err(failure));
    assert!(!script.was_aborted.load(Ordering::SeqCst));
    assert!(communicator.abort(TIMEOUT));
    assert!(script.was_aborted.load(Ordering::SeqCst));

    let error = DeviceTransportError::new("there is no device 7");
    let thread_error = error.clone();
    let communicator = CommunicatorThread::start::<ScriptedEngine>(move |_| Err(thread_error));
    let mut communicator = communicator.expect("a thread");
    assert_eq!(communicator.wait_ready(TIMEOUT), Err(error));
    assert!(communicator.abort(TIMEOUT), "no engine was created");
}

#[test]
fn abort_reports_memory_that_is_still_in_use() {
    let (mut communicator, script) = start_connected();
    script.is_stuck.store(true, Ordering::SeqCst);
    assert!(!communicator.abort(TIMEOUT));

    let communicator =
        CommunicatorThread::start::<ScriptedEngine>(|_| panic!("deliberate test panic"));
    let mut communicator = communicator.expect("a thread");
    assert!(
        !communicator.abort(TIMEOUT),
        "a thread that panicked cannot confirm the release"
    );
}

#[test]
fn blocked_clean_shutdown_becomes_an_abort() {
    let (mut communicator, script) = start_connected();
    script.hangs_on_close.store(true, Ordering::SeqCst);
    communicator.close(SHORT_TIMEOUT);
    // The abort inside `close` may time out before the thread notices the request.
    assert!(communicator.abort(TIMEOUT));
    assert!(script.was_aborted.load(Ordering::SeqCst));
    assert!(!script.was_closed.load(Ordering::SeqCst));
}
