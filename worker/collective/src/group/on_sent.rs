//! A send callback, for tests that stop a rank between two frames of an operation.

use std::fmt;

use muster_cluster::RankId;

/// A callback that is invoked for each frame of an operation, on the thread that runs the
/// operation. Its arguments are the frame's one-based index within the operation and the receiver.
pub struct OnSent(Box<dyn FnMut(u64, RankId) + Send>);

impl OnSent {
    /// Wraps `callback`, which runs after each frame. The operation continues when it returns.
    pub fn new(callback: impl FnMut(u64, RankId) + Send + 'static) -> Self {
        Self(Box::new(callback))
    }

    pub(super) fn notify(&mut self, number: u64, to: RankId) {
        (self.0)(number, to);
    }
}

impl fmt::Debug for OnSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnSent")
    }
}
