//! The thread of a link: it moves frames while the rank does not, gives signs of life, and misses the peer's.

use std::net::Shutdown;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::common::{Presence, lock};
use super::link::{InputState, Link};
use super::silence::{Silence, alive_interval};
use super::wire::Flow;
use crate::error::LossReason;
use crate::membership::Membership;

/// How often some thread of a rank that moves its frames itself looks whether it still does. To be told would cost
/// every operation a call to the system for each link.
const GLANCE: Duration = Duration::from_millis(4);
/// Each thread looks at least so often, however many there are: for so long its peer may wait for room.
const LONGEST_GLANCE: Duration = Duration::from_millis(16);

struct Deputy<'a> {
    link: &'a Link,
    silence: Silence,
    said_alive: Instant,
    has_sent_all: bool,
}

/// What came of an attempt to receive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    Moved,
    /// Nothing is on this socket, and the peer is lost if that stays so for this time.
    Idle(usize, Duration),
    /// The rank is busy, and its inbox has enough of this peer.
    Full,
    Over,
}

/// Returns when both halves of the connection have ended.
pub(super) fn serve(link: &Link) {
    let (common, now) = (&link.common, Instant::now());
    let mut deputy = Deputy {
        link,
        silence: Silence::new(common.detect, now),
        said_alive: now,
        has_sent_all: false,
    };
    let glance = LONGEST_GLANCE.min(GLANCE * (common.membership.size - 1));
    let mut to_be_woken = false;
    loop {
        // Before the presence is read: either this thread sees that the rank sleeps, or the rank sees this.
        link.is_resting.store(true, SeqCst);
        let presence = common.presence();
        let intake = deputy.receive(
            to_be_woken,
            presence != Presence::Attending || link.works_beside,
        );
        let flow = deputy.send();
        if intake == Intake::Over && deputy.has_sent_all {
            return;
        }
        let has_wished = std::mem::take(&mut to_be_woken);
        if presence == Presence::Attending && !(link.works_beside && flow != Flow::Idle) {
            deputy.wait([None, None], glance);
            continue;
        }
        let (input, at_most) = match intake {
            _ if flow == Flow::Moved => continue,
            Intake::Moved => continue,
            Intake::Idle(socket, left) => (Some((socket, PollFlags::IN)), left),
            Intake::Full => (None, glance),
            Intake::Over => (None, Duration::MAX),
        };
        if !has_wished && (presence == Presence::Asleep || flow == Flow::Blocked) {
            // What the peer did before it could see the wish wakes nobody: so look once more.
            to_be_woken = true;
            continue;
        }
        let room = (flow == Flow::Blocked).then(|| lock(&link.outlet).ask_for_room());
        if presence == Presence::Asleep && intake != Intake::Full {
            link.is_resting.store(false, SeqCst);
        }
        deputy.wait([input, room], at_most);
    }
}

impl Deputy<'_> {
    fn receive(&mut self, to_be_woken: bool, will_watch: bool) -> Intake {
        let link = self.link;
        let mut input = lock(&link.input);
        // Before the socket is read, so that what came while this process was stopped is not missed.
        let now = Instant::now();
        let has_ended = input.inlet.listen(to_be_woken);
        if has_ended {
            link.outbox.clear();
        }
        if input.state == InputState::Over {
            return Intake::Over;
        }
        let is_full = !has_ended && !link.common.inbox.has_room(Membership::index(link.peer));
        let has_moved = !is_full && link.receive(&mut input);
        // A rank that does not read cannot tell which peer is silent.
        let is_excused = input.inlet.has_heard() || is_full || input.state != InputState::Open;
        match self.silence.look(now, is_excused) {
            _ if is_full => Intake::Full,
            _ if has_moved => Intake::Moved,
            Duration::ZERO => {
                link.lose(&mut input, LossReason::Silent);
                Intake::Over
            }
            left => {
                let socket = input.inlet.awaited();
                input.watched = will_watch.then_some(socket);
                Intake::Idle(socket, left)
            }
        }
    }

    fn send(&mut self) -> Flow {
        let link = self.link;
        let mut outlet = lock(&link.outlet);
        if self.until_alive().is_zero() {
            self.said_alive = Instant::now();
            outlet.say_alive(&link.outbox);
        }
        let is_closed = link.outbox.is_closed();
        let flow = link.send(&mut **outlet);
        if is_closed && flow == Flow::Idle && !std::mem::replace(&mut self.has_sent_all, true) {
            link.shut(Shutdown::Write);
        }
        flow
    }

    fn until_alive(&self) -> Duration {
        alive_interval(self.link.common.detect).saturating_sub(self.said_alive.elapsed())
    }

    /// Until one of these sockets shows its flags, this thread is woken, or something is due.
    fn wait(&self, awaited: [Option<(usize, PollFlags)>; 2], at_most: Duration) {
        let Link { alarm, sockets, .. } = self.link;
        let mut fds = vec![PollFd::new(alarm, PollFlags::IN)];
        fds.extend(
            awaited
                .into_iter()
                .flatten()
                .map(|(at, flags)| PollFd::new(&sockets[at], flags)),
        );
        let timeout = Timespec::try_from(at_most.min(self.until_alive())).ok();
        // A wait that is interrupted is a short one.
        let _ = poll(&mut fds, timeout.as_ref());
        if !fds[0].revents().is_empty() {
            let _ = rustix::io::read(alarm, &mut [0; 8]);
        }
    }
}
