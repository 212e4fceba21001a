//! Uses epoll to find the TCP links (connections to peers) that have data. A rank with many links
//! then needs only one system call.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use super::link::Link;
use super::waker::Waker;
use crate::error::Error;

/// With up to this many TCP links, reading each of them is faster than using epoll.
const MAX_SCANNED_LINKS: usize = 3;
const MAX_EVENTS: usize = 64;
const WAKER_KEY: u64 = u64::MAX;

/// An epoll set of a rank's TCP sockets and its waker.
#[derive(Debug)]
pub(super) struct Readiness(OwnedFd);

impl Readiness {
    /// Returns `None` if there are too few TCP links to benefit from epoll.
    pub(super) fn new(links: &[Arc<Link>], waker: &Waker) -> Result<Option<Self>, Error> {
        let tcp_links = || (0u64..).zip(links).filter(|(_, link)| !link.is_shared);
        if tcp_links().count() <= MAX_SCANNED_LINKS {
            return Ok(None);
        }
        let create = || {
            let set = epoll::create(CreateFlags::CLOEXEC)?;
            epoll::add(&set, waker, EventData::new_u64(WAKER_KEY), EventFlags::IN)?;
            for (index, link) in tcp_links() {
                for socket in &link.sockets {
                    epoll::add(&set, socket, EventData::new_u64(index), EventFlags::IN)?;
                }
            }
            Ok(Some(Self(set)))
        };
        create().map_err(Error::system("create an epoll set"))
    }

    /// Waits up to `timeout` for data or the waker. Calls `on_ready` with the index of each link
    /// that has data, and returns whether the waker was signalled.
    pub(super) fn wait(&self, timeout: Duration, mut on_ready: impl FnMut(usize)) -> bool {
        let mut events = [MaybeUninit::uninit(); MAX_EVENTS];
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        // An interrupted wait is treated as an early wakeup.
        let Ok((events, _)) = epoll::wait(&self.0, &mut events, Some(&timeout)) else {
            return false;
        };
        let mut is_woken = false;
        for event in events {
            match { event.data }.u64() {
                WAKER_KEY => is_woken = true,
                index => on_ready(index as usize),
            }
        }
        is_woken
    }
}
