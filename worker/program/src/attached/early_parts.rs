//! The parts of a gradient that a program sends during its backward pass, so that the all-reduce can
//! overlap with it. The program may still change them, which their checksums reveal.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixStream;

use muster_training::PartHook;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::wire::GradientPart;

/// The interval at which the all-reduce advances while the program computes.
const ADVANCE_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 2_000_000,
};

/// Passes the parts of one shard's gradient on, and remembers them.
pub(super) struct EarlyParts<'a> {
    on_gradient: PartHook<'a>,
    num_gradients: usize,
    /// The end and the checksum of each part, by its start.
    received: BTreeMap<usize, (usize, u32)>,
}

impl<'a> EarlyParts<'a> {
    pub(super) fn new(on_gradient: PartHook<'a>, num_gradients: usize) -> Self {
        Self {
            on_gradient,
            num_gradients,
            received: BTreeMap::new(),
        }
    }

    /// Lets the all-reduce advance until the program has sent something.
    pub(super) fn advance_until_readable(&mut self, stream: &UnixStream) {
        let mut sockets = [PollFd::new(stream, PollFlags::IN)];
        while !self.received.is_empty() && poll(&mut sockets, Some(&ADVANCE_INTERVAL)) == Ok(0) {
            (self.on_gradient)(0, &[]);
        }
    }

    /// Passes a part on, unless a program that has since been restarted has sent some of it.
    pub(super) fn receive(&mut self, part: &GradientPart) -> io::Result<()> {
        let end = part.start.saturating_add(part.values.len());
        if end > self.num_gradients {
            let message = format!("a part of the gradient ends at {end}, which is past its end");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let previous = self.received.range(..end).next_back();
        if previous.is_none_or(|(_, (previous_end, _))| *previous_end <= part.start) {
            self.received
                .insert(part.start, (end, checksum(&part.values)));
            (self.on_gradient)(part.start, &part.values);
        }
        Ok(())
    }

    /// Returns whether any part differs from the final `gradient`.
    pub(super) fn differ_from(&self, gradient: &[f32]) -> bool {
        let mut parts = self.received.iter();
        parts.any(|(start, (end, sent))| checksum(&gradient[*start..*end]) != *sent)
    }
}

fn checksum(values: &[f32]) -> u32 {
    crc32fast::hash(bytemuck::cast_slice(values))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(start: usize, values: &[f32]) -> GradientPart {
        GradientPart {
            start,
            values: values.to_vec(),
        }
    }

    #[test]
    fn each_value_is_passed_on_once_and_later_changes_are_found() {
        let mut starts = Vec::new();
        let mut on_gradient = |start, _: &[f32]| starts.push(start);
        let mut parts = EarlyParts::new(&mut on_gradient, 5);
        for (start, values) in [
            (3, [3.0, 4.0]),
            (0, [0.0, 1.0]),
            (3, [9.0; 2]),
            (1, [9.0; 2]),
        ] {
            parts.receive(&part(start, &values)).unwrap();
        }
        assert!(parts.receive(&part(4, &[0.0; 2])).is_err());
        assert!(parts.receive(&part(usize::MAX, &[0.0])).is_err());
        assert!(!parts.differ_from(&[0.0, 1.0, 7.0, 3.0, 4.0]));
        assert!(parts.differ_from(&[-0.0, 1.0, 7.0, 3.0, 4.0]));
        assert!(parts.differ_from(&[0.0, 1.0, 7.0, 4.0, 3.0]));
        assert_eq!(starts, [3, 0]);
    }
}
