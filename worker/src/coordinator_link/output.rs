//! Keeps the ranks' output until the leader acknowledges it, and sends the rest again on the next
//! stream.

use std::collections::VecDeque;

use muster_proto::v1;
use tokio::sync::{mpsc, watch};
use v1::bulk_item::Item;

/// The limit on unacknowledged output. Further lines wait in their files.
const MAX_UNACKED_BYTES: usize = 32 << 20;

/// The ends of a stream through which output is sent and acknowledged.
pub(super) struct OutputStream {
    pub(super) items: mpsc::Sender<Item>,
    /// The number of the last acknowledged line.
    pub(super) acked: watch::Receiver<u64>,
}

/// The lines that no leader has acknowledged, and the ends of logs that follow them.
#[derive(Default)]
pub(super) struct UnackedOutput {
    items: VecDeque<Item>,
    num_bytes: usize,
    last_number: u64,
}

impl UnackedOutput {
    /// Returns the processes whose logs the next stream has to complete.
    pub(super) fn ended_logs(&self) -> Vec<v1::RankKey> {
        let keys = self.items.iter().filter_map(|item| match item {
            Item::LogClosed(key) => Some(key.clone()),
            _ => None,
        });
        keys.collect()
    }

    /// Sends the unacknowledged output, and then that in `queue`, until either channel closes. This
    /// method is cancel safe.
    pub(super) async fn forward(
        &mut self,
        queue: &mut mpsc::Receiver<Item>,
        mut stream: OutputStream,
    ) {
        for item in &self.items {
            let mut item = item.clone();
            if let Item::Log(line) = &mut item {
                line.is_resent = true;
            }
            if stream.items.send(item).await.is_err() {
                return;
            }
        }
        loop {
            self.acknowledge(*stream.acked.borrow_and_update());
            let item = tokio::select! {
                item = queue.recv(), if self.num_bytes < MAX_UNACKED_BYTES => item,
                Ok(()) = stream.acked.changed() => continue,
                else => None,
            };
            let Some(item) = item else { return };
            let item = self.push(item).clone();
            if stream.items.send(item).await.is_err() {
                return;
            }
        }
    }

    /// Keeps the output that was still queued for a stream when it ended.
    pub(super) async fn keep_queued(&mut self, mut queue: mpsc::Receiver<Item>) {
        queue.close();
        while let Some(item) = queue.recv().await {
            self.push(item);
        }
    }

    /// Forgets the lines up to this number, and the ends of logs that follow no later line.
    pub(super) fn acknowledge(&mut self, number: u64) {
        let is_done = |item: &mut Item| !matches!(item, Item::Log(line) if line.number > number);
        while let Some(item) = self.items.pop_front_if(is_done) {
            self.num_bytes -= num_bytes(&item);
        }
    }

    fn push(&mut self, mut item: Item) -> &Item {
        if let Item::Log(line) = &mut item {
            self.last_number += 1;
            line.number = self.last_number;
        }
        self.num_bytes += num_bytes(&item);
        self.items.push_back(item);
        self.items.back().expect("an item was added")
    }
}

fn num_bytes(item: &Item) -> usize {
    match item {
        Item::Log(line) => size_of::<Item>() + line.text.len(),
        _ => size_of::<Item>(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(items: Vec<Item>) -> mpsc::Receiver<Item> {
        let (sender, receiver) = mpsc::channel(8);
        for item in items {
            sender.try_send(item).unwrap();
        }
        receiver
    }

    fn line(number: u64, is_resent: bool) -> Item {
        Item::Log(v1::LogLine {
            number,
            is_resent,
            ..Default::default()
        })
    }

    /// Returns the items on a stream that acknowledges the lines up to `acked`.
    async fn send(output: &mut UnackedOutput, new: Vec<Item>, acked: u64) -> Vec<Item> {
        let (items, mut sent) = mpsc::channel(8);
        let (_, acked) = watch::channel(acked);
        output
            .forward(&mut queue(new), OutputStream { items, acked })
            .await;
        std::iter::from_fn(|| sent.try_recv().ok()).collect()
    }

    #[tokio::test]
    async fn next_stream_gets_the_unacknowledged_and_the_queued_output() {
        let mut output = UnackedOutput::default();
        let new = || line(0, false);
        let end = Item::LogClosed(v1::RankKey::default());
        let sent = send(&mut output, vec![new(), new()], 1).await;
        assert_eq!(sent, [line(1, false), line(2, false)]);
        output.keep_queued(queue(vec![new(), end.clone()])).await;
        assert_eq!(output.ended_logs().len(), 1);

        let sent = send(&mut output, vec![new()], 4).await;
        assert_eq!(sent, [line(2, true), line(3, true), end, line(4, false)]);
        assert_eq!(send(&mut output, Vec::new(), 0).await, []);
        assert_eq!(output.num_bytes, 0);
    }

    #[tokio::test]
    async fn output_beyond_the_limit_waits_for_an_acknowledgement() {
        let long = Item::Log(v1::LogLine {
            text: "x".repeat(MAX_UNACKED_BYTES),
            ..Default::default()
        });
        for (acked, num_sent) in [(0, 1), (1, 2)] {
            let new = vec![long.clone(), line(0, false)];
            assert_eq!(
                send(&mut UnackedOutput::default(), new, acked).await.len(),
                num_sent
            );
        }
    }
}
