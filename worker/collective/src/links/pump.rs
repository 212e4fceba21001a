//! The background thread of a link (a connection to one peer). The thread moves frames while the
//! rank is not polling, sends heartbeats, and detects a silent peer.

use std::net::Shutdown;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::context::{RankActivity, lock};
use super::link::{InputState, Link};
use super::silence::{SilenceTimer, heartbeat_interval};
use super::wire::SendStatus;
use crate::error::LossReason;
use crate::membership::Membership;

/// The average interval between checks of whether the rank is still polling, across all link
/// threads. Notifying the threads instead would cost one system call per link and operation.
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
    Progress,
    /// The socket with this index has no data. The peer is lost if none arrives within the
    /// duration.
    Idle(usize, Duration),
    /// The rank is busy, and this peer's inbox lane is full.
    Full,
    Closed,
}

/// Runs the link thread until both directions of the connection are closed.
pub(super) fn serve(link: &Link) {
    let (context, now) = (&link.context, Instant::now());
    let mut pump = LinkPump {
        link,
        silence: SilenceTimer::new(context.detect_timeout, now),
        last_heartbeat: now,
        has_sent_all: false,
    };
    let poll_interval = MAX_POLL_INTERVAL.min(POLL_INTERVAL * (context.membership.size - 1));
    let mut wants_wakeup = false;
    loop {
        // Set the flag before reading the rank's activity: either this thread sees that the rank is
        // asleep, or the rank sees the flag.
        link.needs_wakeup.store(true, SeqCst);
        let activity = context.activity();
        let recv_status = pump.receive(
            wants_wakeup,
            activity != RankActivity::Polling || link.has_dedicated_core,
        );
        let send_status = pump.send();
        if recv_status == RecvStatus::Closed && pump.has_sent_all {
            return;
        }
        let has_requested_wakeup = std::mem::take(&mut wants_wakeup);
        if activity == RankActivity::Polling
            && !(link.has_dedicated_core && send_status != SendStatus::Idle)
        {
            pump.wait([None, None], poll_interval);
            continue;
        }
        let (input, timeout) = match recv_status {
            _ if send_status == SendStatus::Progress => continue,
            RecvStatus::Progress => continue,
            RecvStatus::Idle(socket, remaining) => (Some((socket, PollFlags::IN)), remaining),
            RecvStatus::Full => (None, poll_interval),
            RecvStatus::Closed => (None, Duration::MAX),
        };
        if !has_requested_wakeup
            && (activity == RankActivity::Asleep || send_status == SendStatus::Blocked)
        {
            // The peer sends no wakeup for anything it did before it saw the request. So request
            // the wakeup first, then check once more before sleeping.
            wants_wakeup = true;
            continue;
        }
        let space =
            (send_status == SendStatus::Blocked).then(|| lock(&link.send_half).request_space());
        if activity == RankActivity::Asleep && recv_status != RecvStatus::Full {
            link.needs_wakeup.store(false, SeqCst);
        }
        pump.wait([input, space], timeout);
    }
}

impl LinkPump<'_> {
    fn receive(&mut self, wants_wakeup: bool, will_watch: bool) -> RecvStatus {
        let link = self.link;
        let mut input = lock(&link.input);
        // Read the clock before the socket. Otherwise, a suspension between the two reads could
        // make the peer look silent.
        let now = Instant::now();
        let is_peer_closed = input.recv_half.drain_doorbell(wants_wakeup);
        if is_peer_closed {
            link.outbox.clear();
        }
        if input.state == InputState::Closed {
            return RecvStatus::Closed;
        }
        let is_full =
            !is_peer_closed && !link.context.inbox.has_space(Membership::index(link.peer));
        let made_progress = !is_full && link.receive(&mut input);
        // A rank that is not reading cannot tell whether the peer is silent.
        let resets_timer =
            input.recv_half.has_received() || is_full || input.state != InputState::Open;
        match self.silence.check(now, resets_timer) {
            _ if is_full => RecvStatus::Full,
            _ if made_progress => RecvStatus::Progress,
            Duration::ZERO => {
                link.report_loss(&mut input, LossReason::Silent);
                RecvStatus::Closed
            }
            remaining => {
                let socket = input.recv_half.active_socket();
                input.watched_socket = will_watch.then_some(socket);
                RecvStatus::Idle(socket, remaining)
            }
        }
    }

    fn send(&mut self) -> SendStatus {
        let link = self.link;
        let mut send_half = lock(&link.send_half);
        if self.until_heartbeat().is_zero() {
            self.last_heartbeat = Instant::now();
            send_half.send_heartbeat(&link.outbox);
        }
        let is_closed = link.outbox.is_closed();
        let send_status = link.send(&mut **send_half);
        if is_closed
            && send_status == SendStatus::Idle
            && !std::mem::replace(&mut self.has_sent_all, true)
        {
            link.shutdown(Shutdown::Write);
        }
        send_status
    }

    fn until_heartbeat(&self) -> Duration {
        heartbeat_interval(self.link.context.detect_timeout)
            .saturating_sub(self.last_heartbeat.elapsed())
    }

    /// Blocks until an awaited socket is ready, the thread is woken, a heartbeat is due, or
    /// `timeout` passes.
    fn wait(&self, interests: [Option<(usize, PollFlags)>; 2], timeout: Duration) {
        let Link { waker, sockets, .. } = self.link;
        let mut fds = vec![PollFd::new(waker, PollFlags::IN)];
        fds.extend(
            interests
                .into_iter()
                .flatten()
                .map(|(index, flags)| PollFd::new(&sockets[index], flags)),
        );
        let timeout = Timespec::try_from(timeout.min(self.until_heartbeat())).ok();
        // An interrupted poll is treated as an early wakeup.
        let _ = poll(&mut fds, timeout.as_ref());
        if !fds[0].revents().is_empty() {
            let _ = rustix::io::read(waker, &mut [0; 8]);
        }
    }
}
