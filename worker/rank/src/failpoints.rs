//! Failpoints: places where a test can pause a rank in order to kill a process at a known moment.
//! They do nothing unless `MUSTER_RANK_HALT` names a listener, which only tests do.
//!
//! A thread that reaches a failpoint sends one tab-separated line,
//! `process rank generation step pid failpoint`, and waits until the listener replies with a byte
//! or disconnects. The rank's other threads keep running, so its peers do not consider it
//! unresponsive.

use std::cell::RefCell;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, OnceLock};

use muster_collective::OnSent;
use muster_proto::v1;
use muster_rank_engine::process::LifecyclePoint;
use v1::rank_directive::Directive;
use v1::to_rank::Message;

use crate::shared::Shared;

fn listener() -> Option<SocketAddr> {
    static LISTENER: OnceLock<Option<SocketAddr>> = OnceLock::new();
    *LISTENER.get_or_init(|| std::env::var("MUSTER_RANK_HALT").ok()?.parse().ok())
}

/// A failpoint in a process that has no state yet.
pub(crate) fn hit_without_state(key: &v1::RankKey, failpoint: &str) {
    if let Some(listener) = listener() {
        notify_and_wait(listener, key, 0, failpoint);
    }
}

/// Hits the failpoint for a point in the engine's lifecycle, if that point has one.
pub(crate) fn hit_lifecycle(shared: &Shared, point: LifecyclePoint) {
    let Some(listener) = listener() else { return };
    let name = match point {
        LifecyclePoint::Write(step, content) => {
            return notify_and_wait(listener, &shared.key(), step.0, &format!("write {content}"));
        }
        LifecyclePoint::Written(step, content) => {
            return notify_and_wait(
                listener,
                &shared.key(),
                step.0,
                &format!("written {content}"),
            );
        }
        // The failpoint before a shard's gradient is computed, such as `compute 3`.
        LifecyclePoint::Compute(shard) => return hit(shared, &format!("compute {shard}")),
        LifecyclePoint::Backward(shard) => return hit(shared, &format!("backward {shard}")),
        LifecyclePoint::Sum => "sum",
        LifecyclePoint::Ready => "ready",
        LifecyclePoint::Rendezvous => "before rendezvous",
        LifecyclePoint::Recovered => "recovered",
        LifecyclePoint::Reduce => "reduce",
        LifecyclePoint::Reduced => "reduced",
        LifecyclePoint::Update => "update",
        LifecyclePoint::Updated => "updated",
        LifecyclePoint::Snapshot => "snapshot",
        LifecyclePoint::Move => "move",
        LifecyclePoint::Gather => "gather",
        LifecyclePoint::Closed => "closed",
        _ => return,
    };
    hit(shared, name);
}

/// A failpoint between the last applied step and the next one.
pub(crate) fn hit(shared: &Shared, failpoint: &str) {
    if let Some(listener) = listener() {
        let step = shared.update(|control| control.machine().step());
        notify_and_wait(listener, &shared.key(), step, failpoint);
    }
}

/// Returns the name of the failpoint that is hit after a coordinator command, if it has one.
pub(crate) fn after_directive(message: &Message) -> Option<&'static str> {
    listener()?;
    let Message::Directive(directive) = message else {
        return None;
    };
    match directive.directive.as_ref()? {
        Directive::Peers(_) => Some("peers received"),
        Directive::Close(_) => Some("close requested"),
        Directive::Pause(_) => Some("pause requested"),
        Directive::Stop(_) => Some("stop requested"),
        Directive::Committed(_)
        | Directive::Exit(_)
        | Directive::Follow(_)
        | Directive::KeepWaiting(_) => None,
    }
}

/// Returns a callback that hits a failpoint after each frame of a collective: `sent 1 to R`,
/// `sent 2 to R`, and so on.
pub(crate) fn after_frames(shared: &Arc<Shared>) -> Option<OnSent> {
    listener()?;
    let shared = Arc::clone(shared);
    Some(OnSent::new(move |number, to| {
        hit(&shared, &format!("sent {number} to {to}"));
    }))
}

fn notify_and_wait(listener: SocketAddr, key: &v1::RankKey, step: u64, failpoint: &str) {
    thread_local! {
        static CONNECTION: RefCell<Option<TcpStream>> = const { RefCell::new(None) };
    }
    let v1::RankKey {
        process,
        rank,
        generation,
        ..
    } = key;
    let pid = std::process::id();
    let line = format!("{process}\t{rank}\t{generation}\t{step}\t{pid}\t{failpoint}\n");
    CONNECTION.with_borrow_mut(|cached| {
        let connected = cached.take().or_else(|| TcpStream::connect(listener).ok());
        // If the listener is gone, the test does not need this rank paused any more.
        let Some(mut stream) = connected else { return };
        let is_answered =
            stream.write_all(line.as_bytes()).is_ok() && matches!(stream.read(&mut [0]), Ok(1));
        // Reuse only loopback connections. If a test partitions the network, a new connection fails
        // immediately, but writes to an existing one are silently dropped.
        if is_answered && listener.ip().is_loopback() {
            *cached = Some(stream);
        }
    });
}
