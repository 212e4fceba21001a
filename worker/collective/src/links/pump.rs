//! The background thread of a link. It moves frames while the rank is not polling, sends
//! heartbeats, and detects a silent peer.

use std::net::Shutdown;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::common::{RankActivity, lock};
use super::link::{InputState, Link};
use super::silence::{SilenceTimer, heartbeat_interval};
use super::wire::Flow;
use crate::error::LossReason;
use crate::membership::Membership;

/// The interval at which one of the link threads checks whether the rank is still polling.
/// Notifying the threads instead would cost one system call per link and operation.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// The maximum poll interval per thread, regardless of the number of links. This bounds how long a
/// peer waits for buffer space.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(16);

struct LinkPump<'a> {
    link: &'a Link,
    silence: SilenceTimer,
    last_heartbeat: Instant,
    has_sent_all: bool,
}

/// The outcome of a receive attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecvStatus {
    Moved,
    /// The socket with this index has no data. The peer is lost if none arrives within the
    /// duration.
    Idle(usize, Duration),
    /// The rank is busy, and this peer's inbox lane is full.
    Full,
    Over,
}

/// Runs the link thread until both directions of the connection are closed.
pub(super) fn serve(link: &Link) {
    let (common, now) = (&link.common, Instant::now());
    let mut pump = LinkPump {
        link,
        silence: SilenceTimer::new(common.detect, now),
        last_heartbeat: now,
        has_sent_all: false,
    };
    let poll_interval = MAX_POLL_INTERVAL.min(POLL_INTERVAL * (common.membership.size - 1));
    let mut wants_wakeup = false;
    loop {
        // Set the flag before reading the rank's activity: either this thread sees that the rank is
        // asleep, or the rank sees the flag.
        link.needs_wakeup.store(true, SeqCst);
        let activity = common.activity();
        let recv_status = pump.receive(
            wants_wakeup,
            activity != RankActivity::Polling || link.has_own_core,
        );
        let flow = pump.send();
        if recv_status == RecvStatus::Over && pump.has_sent_all {
            return;
        }
        let has_requested_wakeup = std::mem::take(&mut wants_wakeup);
        if activity == RankActivity::Polling && !(link.has_own_core && flow != Flow::Idle) {
            pump.wait([None, None], poll_interval);
            continue;
        }
        let (input, at_most) = match recv_status {
            _ if flow == Flow::Moved => continue,
            RecvStatus::Moved => continue,
            RecvStatus::Idle(socket, left) => (Some((socket, PollFlags::IN)), left),
            RecvStatus::Full => (None, poll_interval),
            RecvStatus::Over => (None, Duration::MAX),
        };
        if !has_requested_wakeup && (activity == RankActivity::Asleep || flow == Flow::Blocked) {
            // Anything the peer did before it saw the wakeup request triggers no wakeup, so make
            // the request and check once more.
            wants_wakeup = true;
            continue;
        }
        let space = (flow == Flow::Blocked).then(|| lock(&link.outlet).request_space());
        if activity == RankActivity::Asleep && recv_status != RecvStatus::Full {
            link.needs_wakeup.store(false, SeqCst);
        }
        pump.wait([input, space], at_most);
    }
}

impl LinkPump<'_> {
    fn receive(&mut self, wants_wakeup: bool, will_watch: bool) -> RecvStatus {
        let link = self.link;
        let mut input = lock(&link.input);
        // Read the clock before the socket, so that data that arrived while this process was
        // suspended is not missed.
        let now = Instant::now();
        let has_ended = input.inlet.listen(wants_wakeup);
        if has_ended {
            link.outbox.clear();
        }
        if input.state == InputState::Over {
            return RecvStatus::Over;
        }
        let is_full = !has_ended && !link.common.inbox.has_space(Membership::index(link.peer));
        let has_moved = !is_full && link.receive(&mut input);
        // A rank that is not reading cannot tell whether the peer is silent.
        let resets_timer = input.inlet.has_received() || is_full || input.state != InputState::Open;
        match self.silence.check(now, resets_timer) {
            _ if is_full => RecvStatus::Full,
            _ if has_moved => RecvStatus::Moved,
            Duration::ZERO => {
                link.lose(&mut input, LossReason::Silent);
                RecvStatus::Over
            }
            left => {
                let socket = input.inlet.awaited();
                input.watched = will_watch.then_some(socket);
                RecvStatus::Idle(socket, left)
            }
        }
    }

    fn send(&mut self) -> Flow {
        let link = self.link;
        let mut outlet = lock(&link.outlet);
        if self.until_heartbeat().is_zero() {
            self.last_heartbeat = Instant::now();
            outlet.send_heartbeat(&link.outbox);
        }
        let is_closed = link.outbox.is_closed();
        let flow = link.send(&mut **outlet);
        if is_closed && flow == Flow::Idle && !std::mem::replace(&mut self.has_sent_all, true) {
            link.shut(Shutdown::Write);
        }
        flow
    }

    fn until_heartbeat(&self) -> Duration {
        heartbeat_interval(self.link.common.detect).saturating_sub(self.last_heartbeat.elapsed())
    }

    /// Blocks until an awaited socket is ready, the thread is woken, a heartbeat is due, or
    /// `at_most` passes.
    fn wait(&self, awaited: [Option<(usize, PollFlags)>; 2], at_most: Duration) {
        let Link { waker, sockets, .. } = self.link;
        let mut fds = vec![PollFd::new(waker, PollFlags::IN)];
        fds.extend(
            awaited
                .into_iter()
                .flatten()
                .map(|(at, flags)| PollFd::new(&sockets[at], flags)),
        );
        let timeout = Timespec::try_from(at_most.min(self.until_heartbeat())).ok();
        // An interrupted poll is treated as an early wakeup.
        let _ = poll(&mut fds, timeout.as_ref());
        if !fds[0].revents().is_empty() {
            let _ = rustix::io::read(waker, &mut [0; 8]);
        }
    }
}
