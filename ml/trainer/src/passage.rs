//! The way of a shard through the sections that one rank computes of a divided model. Parameters are handed in for each
//! pass; activations stay for the next run, or cross to another rank as plain values.
//!
//! ```text
//!   [receive] forward(run) ... [hand on | receive] ... backward [hand on] take(entry) ... note
//! ```

mod tied;

use std::collections::BTreeSet;
use std::ops::Range;

use muster_cluster::ShardId;
use muster_tensor::Tensor;

use crate::chain::{Chain, Contributions, Gradients, Kept, Parameters, Shard};
use crate::finite::NotFinite;
use crate::learner::{Batch, LearnerError, Metrics};
use crate::notes::ShardNote;
use crate::rng::ShardRng;

/// The chunks of an evaluation that a rank takes through borrowed sections at a time.
pub const CHUNKS_AT_ONCE: usize = 4;

/// What the computation of a shard begins with.
#[derive(Debug)]
pub struct ShardSamples {
    /// The shard's number.
    pub shard: ShardId,
    pub(crate) batch: Batch,
    pub(crate) rng: ShardRng,
    /// The digest of which samples these are.
    pub(crate) digest: [u8; 32],
}

/// What is between two runs of sections: activations on the way forward, their gradient on the way back.
#[derive(Debug)]
pub struct Rows {
    num_samples: usize,
    values: Option<Tensor<2>>,
}

impl Rows {
    fn of(batch: &Batch) -> Self {
        Self {
            num_samples: batch.num_samples(),
            values: None,
        }
    }

    /// How many values cross the cut in front of a section.
    #[must_use]
    pub fn len_at(&self, chain: &dyn Chain, section: usize) -> usize {
        self.num_samples * chain.sections()[section].num_inputs
    }

    /// Takes the values that another rank has handed on.
    pub fn receive(&mut self, chain: &dyn Chain, values: Vec<f32>) {
        let shape = [self.num_samples, values.len() / self.num_samples.max(1)];
        self.values = Some(Tensor::new(values, shape, chain.device()));
    }

    /// Gives up the values, for another rank; none in front of the first section.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn hand_on(&mut self) -> Result<Vec<f32>, LearnerError> {
        Ok(self
            .values
            .take()
            .map(Tensor::into_vec)
            .transpose()?
            .unwrap_or_default())
    }
}

/// A shard on its way.
pub struct Passage<'a> {
    chain: &'a dyn Chain,
    samples: &'a ShardSamples,
    /// What the last pass has given, or the next one takes.
    pub rows: Rows,
    /// Of the runs that it has come forward through.
    kept: Vec<Box<dyn Kept + 'a>>,
    contributions: Contributions,
    metrics: Metrics,
    not_finite: Option<NotFinite>,
}

impl std::fmt::Debug for Passage<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Passage(shard {})", self.shard())
    }
}

impl<'a> Passage<'a> {
    /// A shard of which nothing is computed yet.
    #[must_use]
    pub fn new(chain: &'a dyn Chain, samples: &'a ShardSamples) -> Self {
        Self {
            chain,
            samples,
            rows: Rows::of(&samples.batch),
            kept: Vec::new(),
            contributions: Contributions::new(chain.layout()),
            metrics: Metrics::default(),
            not_finite: None,
        }
    }

    /// The shard's number.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.samples.shard
    }

    /// Takes the shard forward through a run of sections; through one that ends in the loss back, too.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    pub fn forward(
        &mut self,
        run: Range<usize>,
        parameters: &Parameters,
    ) -> Result<(), LearnerError> {
        let shard = Shard {
            batch: &self.samples.batch,
            rng: &self.samples.rng,
        };
        let input = self.rows.values.take();
        if run.end < self.chain.sections().len() {
            let (next, kept) = self.chain.forward(run, parameters, shard, input)?;
            self.rows.values = Some(next);
            self.kept.push(kept);
            return Ok(());
        }
        let (gradients, metrics) =
            self.chain
                .finish(run.start, parameters, shard, input, &mut |_, _| {})?;
        self.keep(gradients);
        self.metrics = metrics()?;
        Ok(())
    }

    /// Takes the shard back through the last run that it has only come forward through.
    pub fn backward(&mut self, parameters: &Parameters) {
        let kept = self.kept.pop().expect("invariant: there is such a run");
        let gradient = self.rows.values.take();
        let gradient = gradient.expect("invariant: the section behind has given a gradient");
        self.keep(kept.backward(parameters, gradient));
    }

    fn keep(&mut self, gradients: Gradients) {
        self.rows.values = gradients.input;
        self.contributions.add(gradients.entries);
    }

    /// The shard's contribution to an entry to which no other section contributes any more.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn take(&mut self, number: usize) -> Result<Vec<f32>, LearnerError> {
        let entry = &self.chain.layout().entries()[number];
        let values = match self.contributions.take(number, entry) {
            Some(values) => values.into_vec()?,
            None => vec![0.0; entry.len()],
        };
        self.not_finite = NotFinite::find_beside(self.not_finite, entry.offset, &values);
        Ok(values)
    }

    /// What this rank knows of the shard, whose contributions are all taken.
    #[must_use]
    pub fn note(self) -> ShardNote {
        ShardNote {
            shard: self.samples.shard,
            metrics: self.metrics,
            digest: self.samples.digest,
            not_finite: self.not_finite,
        }
    }
}

/// Makes one note of those that the stages of a shard have written, which lie side by side. Notes of other samples stay
/// apart, and no step is made with them.
pub fn join_notes(notes: &mut Vec<ShardNote>) {
    notes.dedup_by(|later, first| {
        let is_same = (later.shard, later.digest) == (first.shard, first.digest);
        if is_same {
            first.metrics.add(&later.metrics);
            first.not_finite = NotFinite::first([first.not_finite, later.not_finite]);
        }
        is_same
    });
}

/// The chunk of an evaluation on its way through a model.
#[derive(Debug)]
pub struct InEvaluation {
    batch: Batch,
    /// What the last run has given, or the next one takes.
    pub rows: Rows,
}

impl InEvaluation {
    /// Samples of which nothing is computed yet.
    #[must_use]
    pub fn new(batch: Batch) -> Self {
        Self {
            rows: Rows::of(&batch),
            batch,
        }
    }

    /// Takes the samples through a run of sections; one that ends in the loss gives their metrics.
    ///
    /// # Errors
    /// When they do not fit the model.
    pub fn forward(
        &mut self,
        chain: &dyn Chain,
        run: Range<usize>,
        parameters: &Parameters,
    ) -> Result<Option<Metrics>, LearnerError> {
        let input = self.rows.values.take();
        if run.end == chain.sections().len() {
            return chain
                .measure(run.start, parameters, &self.batch, input)
                .map(Some);
        }
        self.rows.values = Some(chain.infer(run, parameters, &self.batch, input)?);
        Ok(None)
    }
}

/// The entries with which a run of sections computes.
#[must_use]
pub fn entries(chain: &dyn Chain, run: Range<usize>) -> BTreeSet<usize> {
    let sections = chain.sections()[run].iter();
    sections
        .flat_map(|section| &section.entries)
        .copied()
        .collect()
}

/// The entries of the first section with which the last one computes, too.
#[must_use]
pub fn tied_entries(chain: &dyn Chain) -> BTreeSet<usize> {
    match chain.sections().len() {
        len @ 2.. => &entries(chain, 0..1) & &entries(chain, len - 1..len),
        _ => BTreeSet::new(),
    }
}

/// Parameters where the model computes, from the values of entries by their numbers.
///
/// # Panics
/// When an entry has another length.
#[must_use]
pub fn parameters(
    chain: &dyn Chain,
    values: impl IntoIterator<Item = (usize, Vec<f32>)>,
) -> Parameters {
    let entries = values.into_iter().map(|(number, values)| {
        let len = values.len();
        (number, Tensor::new(values, [len], chain.device()))
    });
    Parameters::new(chain.layout(), entries)
}
