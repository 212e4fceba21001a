//! The latest messages that one side of a resumable command has sent, from which it repeats those
//! that a broken call has lost.

use std::collections::VecDeque;

/// More than the buffers between a client and a worker can hold.
const MAX_BYTES: usize = 16 << 20;

/// The size that a short message is padded to.
const MIN_MESSAGE_BYTES: usize = 256;

/// The latest messages of a stream, numbered from 0.
#[derive(Debug)]
pub struct ReplayBuffer<T> {
    /// Each message with its size.
    messages: VecDeque<(T, usize)>,
    num_bytes: usize,
    /// The number of the first message that is kept.
    first: u64,
}

impl<T> Default for ReplayBuffer<T> {
    fn default() -> Self {
        Self {
            messages: VecDeque::new(),
            num_bytes: 0,
            first: 0,
        }
    }
}

impl<T> ReplayBuffer<T> {
    /// Adds a message of `num_bytes`, and drops the oldest ones if the buffer is full.
    pub fn push(&mut self, message: T, num_bytes: usize) {
        let num_bytes = num_bytes.max(MIN_MESSAGE_BYTES);
        self.messages.push_back((message, num_bytes));
        self.num_bytes += num_bytes;
        while self.num_bytes > MAX_BYTES
            && let Some((_, num_dropped_bytes)) = self.messages.pop_front()
        {
            self.num_bytes -= num_dropped_bytes;
            self.first += 1;
        }
    }

    /// Returns the messages that follow the first `num_received`, or `None` if some of them are no
    /// longer kept or that many were never sent.
    #[must_use]
    pub fn after(&self, num_received: u64) -> Option<Vec<T>>
    where
        T: Clone,
    {
        let start = usize::try_from(num_received.checked_sub(self.first)?).ok()?;
        if start > self.messages.len() {
            return None;
        }
        let missed = self.messages.range(start..);
        Some(missed.map(|(message, _)| message.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_messages_are_returned_whole_or_not_at_all() {
        let mut buffer = ReplayBuffer::default();
        for message in 0..3 {
            buffer.push(message, MAX_BYTES / 2);
        }
        assert_eq!(buffer.after(0), None);
        assert_eq!(buffer.after(1), Some(vec![1, 2]));
        assert_eq!(buffer.after(3), Some(Vec::new()));
        assert_eq!(buffer.after(4), None);
    }
}
