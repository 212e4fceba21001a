//! Starts an all-reduce early, to overlap communication with the computation of a rank's last
//! shard.
//!
//! As soon as a stripe of that shard's contribution is complete, it is added to the rank's other
//! sums and sent. These are the same frames that the operation would send anyway, so each rank can
//! opt in independently and the results are bitwise identical. The rank's note is sent only by the
//! actual all-reduce call, and no rank can finish the operation before then.

use std::collections::BTreeMap;
use std::time::Instant;

use muster_cluster::ShardId;
use muster_cluster::tree::{self, Run};

use super::Group;
use crate::error::Error;
use crate::frame::Body;
use crate::reduction::{Input, Operation, Output, Reduction};
use crate::values::{Subtree, Values};

#[derive(Debug)]
pub(super) struct Ahead {
    pub(super) machine: Reduction,
    last: Run,
    /// The partially filled stripes, each with the number of elements supplied so far.
    begun: BTreeMap<usize, (Vec<f32>, usize)>,
}

impl Group {
    /// Starts the next [`Self::all_reduce`] early, when this rank is missing only shard `last`. The
    /// `mine` and `note` fields of `outline` are ignored. Never blocks; the all-reduce reports any
    /// error.
    pub fn begin_ahead(&mut self, outline: &Operation, last: ShardId) {
        if self.membership.size == 1 || self.ahead.is_some() {
            return;
        }
        let machine = Reduction::open(self.membership, self.sequence, outline, &self.pool);
        let last = Run::new(last.0, last.0 + 1);
        self.ahead = machine.ok().map(|machine| {
            Box::new(Ahead {
                machine,
                last,
                begun: BTreeMap::new(),
            })
        });
    }

    /// Supplies `values` as the last shard's contribution starting at element `at`. Each element
    /// may be supplied at most once. `held` contains the sums of this rank's other shards.
    pub fn supply_ahead(&mut self, held: &[Subtree], at: usize, values: &[f32]) {
        let Some(mut ahead) = self.ahead.take().filter(|_| self.check_usable().is_ok()) else {
            return;
        };
        let mut outputs = Vec::new();
        self.transport.begin_polling();
        let supplied = ahead
            .supply(held, at, values, &mut outputs)
            .and_then(|()| self.advance(&mut ahead.machine, &mut outputs));
        self.transport.end_polling();
        match supplied {
            Ok(()) => self.ahead = Some(ahead),
            Err(error) => drop(self.fail(error)),
        }
    }

    /// Feeds the received sums and totals to the state machine. Notes and losses wait for the
    /// all-reduce.
    fn advance(&mut self, machine: &mut Reduction, outputs: &mut Vec<Output>) -> Result<(), Error> {
        loop {
            self.execute(outputs)?;
            self.transport
                .take(&self.inbox, &mut self.arrived, Some(Instant::now()));
            if self.arrived.is_empty() {
                return Ok(());
            }
            while let Some(event) = self.arrived.pop_front() {
                self.route(event)?;
            }
            for (from, frame) in std::mem::take(&mut self.early) {
                match frame.body {
                    Body::Note(_) => self.early.push_back((from, frame)),
                    _ => machine.handle(Input::Frame { from, frame }, outputs),
                }
            }
        }
    }
}

impl Ahead {
    fn supply(
        &mut self,
        held: &[Subtree],
        mut at: usize,
        mut values: &[f32],
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let chunks = self.machine.chunks();
        let is_complete = |sum: &Subtree| sum.values.len() == chunks.num_elements;
        if at.saturating_add(values.len()) > chunks.num_elements || !held.iter().all(is_complete) {
            let what = format!(
                "the values supplied early do not fit a vector of {} elements",
                chunks.num_elements
            );
            return Err(Error::Invalid { what });
        }
        while !values.is_empty() {
            let stripe = at / chunks.stripe_elements();
            let range = chunks.stripe(stripe);
            let (part, rest) = values.split_at(values.len().min(range.end - at));
            let (mut own, num_here) = self
                .begun
                .remove(&stripe)
                .unwrap_or_else(|| (vec![0.0; range.len()], 0));
            own[at - range.start..][..part.len()].copy_from_slice(part);
            if num_here + part.len() < range.len() {
                self.begun.insert(stripe, (own, num_here + part.len()));
            } else {
                self.send(held, stripe, own, outputs)?;
            }
            (at, values) = (at + part.len(), rest);
        }
        Ok(())
    }

    fn send(
        &mut self,
        held: &[Subtree],
        stripe: usize,
        own: Vec<f32>,
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let (range, mut own) = (self.machine.chunks().stripe(stripe), Some(Values::new(own)));
        let mut leaf = |node: Run| match held.iter().find(|sum| sum.run == node) {
            Some(sum) => Some(Values::slice(&sum.values, range.clone())),
            None => own.take_if(|_| node == self.last),
        };
        let mut sums = Vec::new();
        for run in self.machine.own_runs() {
            let sum = tree::fold(run, &mut leaf, &mut Values::add);
            let missing_error = || Error::Invalid {
                what: format!("this rank is missing more than its last shard of {run}"),
            };
            sums.push((run, sum.ok_or_else(missing_error)?));
        }
        self.machine.send_stripe(stripe, &sums, outputs);
        Ok(())
    }
}
