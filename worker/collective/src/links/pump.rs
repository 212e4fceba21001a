//! A link thread, which serves several links (connections to peers). It moves frames while the rank
//! is not polling, sends heartbeats, and detects silent peers.

use std::net::Shutdown;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::context::{RankActivity, lock};
use super::link::{InputState, Link};
use super::silence::{SilenceTimer, heartbeat_interval};
use super::waker::Waker;
use super::wire::SendStatus;
use crate::error::LossReason;
use crate::membership::Membership;

/// The interval between checks of whether the rank is still polling. It is multiplied by the rank's
/// number of links. Notifying the thread instead would cost one system call per operation.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// The maximum poll interval, regardless of the number of links. This bounds how long a peer waits
/// for buffer space.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(16);

/// An upper limit on waits, which keeps deadlines from overflowing.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// The thread's state for one link.
struct LinkPump<'a> {
    link: &'a Link,
    silence: SilenceTimer,
    last_heartbeat: Instant,
    has_sent_all: bool,
    /// Whether to ask the peer for a wakeup in the next step.
    wants_wakeup: bool,
    next: NextStep,
}

/// The condition for a link's next step.
#[derive(Clone, Copy)]
enum NextStep {
    Now,
    Wait {
        /// The sockets to wait on, by index.
        interests: [Option<(usize, PollFlags)>; 2],
        deadline: Instant,
        /// Whether any incoming frame ends the wait.
        is_watching: bool,
    },
    /// Both directions of the connection are closed.
    Never,
}

/// The outcome of a receive attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecvStatus {
    Progress,
    /// The socket with this index has no data. The peer is lost if none arrives within the
    /// duration.
    Idle(usize, Duration),
    /// The rank is busy, and its receive queue for this peer is full.
    Full,
    Closed,
}

/// Runs a link thread until all its links are closed. `num_rank_links` is the rank's total number
/// of links.
pub(super) fn serve(links: &[Arc<Link>], waker: &Waker, num_rank_links: usize) {
    let now = Instant::now();
    let mut pumps: Vec<_> = links.iter().map(|link| LinkPump::new(link, now)).collect();
    let poll_interval = MAX_POLL_INTERVAL.min(POLL_INTERVAL * num_rank_links as u32);
    let poll_interval = links[0].context.host.scale_interval(poll_interval);
    loop {
        // Set the flag before reading the rank's activity: either this thread sees that the rank is
        // asleep, or the rank sees the flag.
        waker.set_needed(true);
        let activity = links[0].context.activity();
        let now = Instant::now();
        for pump in pumps
            .iter_mut()
            .filter(|pump| matches!(pump.next, NextStep::Now))
        {
            pump.next = pump.step(activity, now, poll_interval);
        }
        pumps.retain(|pump| !matches!(pump.next, NextStep::Never));
        if pumps.is_empty() {
            return;
        }
        let is_watching = |pump: &LinkPump<'_>| {
            matches!(
                pump.next,
                NextStep::Wait {
                    is_watching: true,
                    ..
                }
            )
        };
        waker.set_needed(!pumps.iter().all(is_watching));
        wait(&mut pumps, waker);
    }
}

/// Blocks until at least one link is due, and marks the due links. A wakeup or a deadline marks all
/// of them, which keeps their timers aligned.
fn wait(pumps: &mut [LinkPump<'_>], waker: &Waker) {
    let mut fds = vec![PollFd::new(waker, PollFlags::IN)];
    let mut owners = Vec::new();
    let mut first_deadline = None::<Instant>;
    let mut is_any_due = false;
    for (index, pump) in pumps.iter().enumerate() {
        let NextStep::Wait {
            interests,
            deadline,
            ..
        } = pump.next
        else {
            is_any_due = true;
            continue;
        };
        let link = pump.link;
        first_deadline = Some(first_deadline.map_or(deadline, |first| first.min(deadline)));
        for (socket, flags) in interests.into_iter().flatten() {
            fds.push(PollFd::new(&link.sockets[socket], flags));
            owners.push(index);
        }
    }
    let Some(deadline) = first_deadline else {
        return;
    };
    let timeout = if is_any_due {
        Duration::ZERO
    } else {
        deadline.saturating_duration_since(Instant::now())
    };
    // An interrupted poll is treated as an early wakeup.
    let _ = poll(&mut fds, Timespec::try_from(timeout).ok().as_ref());
    let is_woken = !fds[0].revents().is_empty();
    if is_woken {
        waker.reset();
    }
    if is_woken || deadline <= Instant::now() {
        pumps.iter_mut().for_each(|pump| pump.next = NextStep::Now);
    }
    for (fd, index) in fds[1..].iter().zip(owners) {
        if !fd.revents().is_empty() {
            pumps[index].next = NextStep::Now;
        }
    }
}

impl<'a> LinkPump<'a> {
    fn new(link: &'a Link, now: Instant) -> Self {
        Self {
            link,
            silence: SilenceTimer::new(link.context.detect_timeout, now),
            last_heartbeat: now,
            has_sent_all: false,
            wants_wakeup: false,
            next: NextStep::Now,
        }
    }

    /// Moves at most one batch of frames in each direction, and returns when to continue.
    fn step(&mut self, activity: RankActivity, now: Instant, poll_interval: Duration) -> NextStep {
        let link = self.link;
        let until_heartbeat = self.until_heartbeat(now);
        let is_rank_doing_io = !link.is_shared && !link.has_dedicated_core;
        if activity == RankActivity::Polling && is_rank_doing_io && !until_heartbeat.is_zero() {
            return NextStep::Wait {
                interests: [None, None],
                deadline: now + poll_interval.min(until_heartbeat),
                is_watching: false,
            };
        }
        let has_requested_wakeup = std::mem::take(&mut self.wants_wakeup);
        let recv_status = self.receive(
            has_requested_wakeup,
            activity != RankActivity::Polling || link.has_dedicated_core,
        );
        let send_status = self.send(now);
        if recv_status == RecvStatus::Closed && self.has_sent_all {
            return NextStep::Never;
        }
        let wait = |interests, timeout: Duration, is_watching| NextStep::Wait {
            interests,
            deadline: now + timeout.min(self.until_heartbeat(now)).min(MAX_WAIT),
            is_watching,
        };
        if activity == RankActivity::Polling
            && !(link.has_dedicated_core && send_status != SendStatus::Idle)
        {
            return wait([None, None], poll_interval, false);
        }
        let (input, timeout) = match recv_status {
            _ if send_status == SendStatus::Progress => return NextStep::Now,
            RecvStatus::Progress => return NextStep::Now,
            RecvStatus::Idle(socket, remaining) => (Some((socket, PollFlags::IN)), remaining),
            RecvStatus::Full => (None, poll_interval),
            RecvStatus::Closed => (None, Duration::MAX),
        };
        let is_asleep = activity == RankActivity::Asleep;
        if link.is_shared
            && !has_requested_wakeup
            && (is_asleep || send_status == SendStatus::Blocked)
        {
            // The peer sends a wakeup only for activity after it sees the request. To avoid a lost
            // wakeup, request it first, then check once more before sleeping.
            self.wants_wakeup = true;
            return NextStep::Now;
        }
        let space =
            (send_status == SendStatus::Blocked).then(|| lock(&link.send_half).request_space());
        let is_watching = (is_asleep || !link.is_shared) && recv_status != RecvStatus::Full;
        wait([input, space], timeout, is_watching)
    }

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

    fn send(&mut self, now: Instant) -> SendStatus {
        let link = self.link;
        let mut send_half = lock(&link.send_half);
        if self.until_heartbeat(now).is_zero() {
            self.last_heartbeat = now;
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

    fn until_heartbeat(&self, now: Instant) -> Duration {
        heartbeat_interval(self.link.context.detect_timeout)
            .saturating_sub(now - self.last_heartbeat)
    }
}
