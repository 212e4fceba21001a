//! Models that can be cut: a chain of sections, of which a rank computes any run, with the parameters of that run
//! alone.
//!
//! ```text
//!   samples -> [section 0] -> activations -> [section 1] -> ... -> [last section] -> loss
//! ```
//! A whole model is the run of all its sections. So it is computed by the same code as a model that is cut, and a
//! [`Chain`] is a [`Learner`] without another line.

use std::fmt;
use std::ops::Range;

use muster_tensor::{Device, Places, Tensor};

use crate::arena::{Arena, Entry, Layout};
use crate::learner::{Batch, Learner, LearnerError, Metrics};
use crate::rng::ShardRng;

/// A model as a chain of sections. Activations are `[samples, values]`, row by row without gaps; there is one sample at
/// least, but where metrics are measured.
///
/// The results are the same, to the bit, for every way to cut the chain into runs.
pub trait Chain: Send + Sync {
    /// As [`Learner::layout`].
    fn layout(&self) -> &Layout;

    /// The sections in their order: one at least.
    fn sections(&self) -> &[Section];

    /// About how many activations a section has for so many samples.
    fn activations(&self, section: usize, num_samples: usize) -> Activations;

    /// Where the model computes.
    fn device(&self) -> &Device;

    /// The first values of an entry, drawn from `seed` and its name.
    fn first_values(&self, entry: &Entry, seed: u64, out: &mut [f32]);

    /// The saved model that a job starts from, if there is one. Nobody asks once the job has a state.
    ///
    /// # Errors
    /// When it cannot be read, or is not the one that was submitted.
    fn saved_values(&self) -> Result<Option<SavedValues>, LearnerError> {
        Ok(None)
    }

    /// The forward pass of a run that ends before the last section: its activations, and what its backward pass
    /// needs. `input` are the activations of the section before; the first section has none.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    fn forward<'a>(
        &'a self,
        run: Range<usize>,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
    ) -> Result<(Tensor<2>, Box<dyn Kept + 'a>), LearnerError>;

    /// Both passes of the run from section `first` to the loss. The device is not waited for.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    fn finish<'a>(
        &'a self,
        first: usize,
        parameters: &Parameters,
        shard: Shard<'a>,
        input: Option<Tensor<2>>,
        tell: Tell<'_>,
    ) -> Result<(Gradients, LateMetrics<'a>), LearnerError>;

    /// The activations of a run that ends before the last section, of which nothing is dropped out or recorded. Of a
    /// classifier the run may take in the last one, and gives the logits then.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    fn infer(
        &self,
        run: Range<usize>,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Tensor<2>, LearnerError>;

    /// The metrics of samples, by the run from section `first` on.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    fn measure(
        &self,
        first: usize,
        parameters: &Parameters,
        batch: &Batch,
        input: Option<Tensor<2>>,
    ) -> Result<Metrics, LearnerError>;
}

/// Is told the whole contribution to an entry, by its number, while the backward pass goes on: of any entries, and of
/// each once at most.
pub type Tell<'a> = &'a mut dyn FnMut(usize, &Tensor<1>);

/// As [`Tell`], with the place in the arena at which the values begin.
pub type TellPart<'a> = &'a mut dyn FnMut(usize, &[f32]);

/// Replaces the first values of an entry, where it has others.
pub type SavedValues = Box<dyn Fn(&Entry, &mut [f32])>;

/// A part of a model that is never cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// Its name, for people.
    pub name: String,
    /// The layout's entries with which it computes, by their numbers. An entry belongs to one section, or is *tied*: it
    /// belongs to the first and the last.
    pub entries: Vec<usize>,
    /// The activations that come in, of one sample; 0 for the first section, which takes the sample itself.
    pub num_inputs: usize,
}

/// The values that a section has beside parameters, gradients and its input. Memory is planned by them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activations {
    /// From its forward to its backward pass.
    pub kept: usize,
    /// During the backward pass of its run, where that computes the run once more to record it; else none.
    pub recorded: usize,
    /// Beside both, while it is computed itself.
    pub passing: usize,
    /// While it evaluates the samples.
    pub evaluating: usize,
}

/// The samples of a logical shard, and its random numbers.
#[derive(Clone, Copy, Debug)]
pub struct Shard<'a> {
    /// The samples.
    pub batch: &'a Batch,
    /// The random numbers.
    pub rng: &'a ShardRng,
}

/// What a run keeps from its forward to its backward pass. No parameter is among it.
pub trait Kept {
    /// The gradients of the run, from that of its activations. `parameters` are those of the forward pass.
    fn backward(self: Box<Self>, parameters: &Parameters, gradient: Tensor<2>) -> Gradients;
}

/// The result of a backward pass through a run.
#[derive(Debug)]
pub struct Gradients {
    /// The gradient of the activations that came in; `None` from the first section.
    pub input: Option<Tensor<2>>,
    /// What the run contributes to entries of the layout, by their numbers: nothing to those that are missing.
    pub entries: Vec<(usize, Contribution)>,
}

/// What a run contributes to an entry.
#[derive(Debug)]
pub enum Contribution {
    /// The gradient, or a buffer's new value.
    Values(Tensor<1>),
    /// Rows of a table's gradient, where few of them are not 0; each row at most once. They are added when all else
    /// is.
    Rows(Places, Tensor<2>),
}

/// Metrics that may still be on a device, which is waited for when they are asked for.
pub type LateMetrics<'a> = Box<dyn FnOnce() -> Result<Metrics, LearnerError> + 'a>;

/// The values of a layout's entries: of all, or of some sections alone.
#[derive(Clone)]
pub struct Parameters(Vec<Option<Tensor<1>>>);

impl fmt::Debug for Parameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let present = self.0.iter().flatten().count();
        write!(f, "Parameters({present} of {})", self.0.len())
    }
}

impl Parameters {
    /// Some entries of a layout, by their numbers.
    ///
    /// # Panics
    /// When an entry is not one of the layout, or has another length there.
    #[must_use]
    pub fn new(layout: &Layout, values: impl IntoIterator<Item = (usize, Tensor<1>)>) -> Self {
        let entries = layout.entries();
        let mut all = vec![None; entries.len()];
        for (number, values) in values {
            let expected = entries[number].len();
            assert_eq!(values.num_elements(), expected, "a whole entry");
            all[number] = Some(values);
        }
        Self(all)
    }

    /// All entries, as views of an arena. One on the host is copied to the device; one on another device is refused.
    fn whole(arena: &Arena, layout: &Layout, device: &Device) -> Result<Self, LearnerError> {
        let len = arena.len();
        if len != layout.len() {
            return Err(LearnerError(format!(
                "the arena has {len} elements; the model's layout has {}",
                layout.len()
            )));
        }
        let flat = match arena {
            Arena::Host(values) => Tensor::new(values.clone(), [len], device),
            Arena::Device(tensor) if tensor.device() == *device => tensor.clone(),
            Arena::Device(tensor) => {
                return Err(LearnerError(format!(
                    "the arena is on {:?}; the model is on {device:?}",
                    tensor.device()
                )));
            }
        };
        let entries = layout.entries().iter();
        let views = entries.map(|entry| Some(flat.clone().slice_dim(0, entry.range())));
        Ok(Self(views.collect()))
    }

    /// The values of an entry.
    ///
    /// # Panics
    /// When they are not here: a run is computed with the entries of all its sections.
    #[must_use]
    pub fn get(&self, entry: usize) -> Tensor<1> {
        let values = self.0[entry].clone();
        values.expect("invariant: a run has the parameters of its sections")
    }
}

/// What all runs of a model contribute to one shard, entry by entry.
#[derive(Debug)]
pub struct Contributions(Vec<Vec<Contribution>>);

impl Contributions {
    /// None, to a layout's entries.
    #[must_use]
    pub fn new(layout: &Layout) -> Self {
        Self(layout.entries().iter().map(|_| Vec::new()).collect())
    }

    /// Takes in those of a run.
    pub fn add(&mut self, entries: Vec<(usize, Contribution)>) {
        for (number, contribution) in entries {
            self.0[number].push(contribution);
        }
    }

    /// Takes the contributions to an entry as they came.
    pub(crate) fn take_parts(&mut self, number: usize) -> Vec<Contribution> {
        std::mem::take(&mut self.0[number])
    }

    /// Takes the whole contribution to an entry, which has this number; `None` stands for zeros.
    pub fn take(&mut self, number: usize, entry: &Entry) -> Option<Tensor<1>> {
        let mut rows = Vec::new();
        let mut sum: Option<Tensor<1>> = None;
        for part in self.take_parts(number) {
            match part {
                Contribution::Rows(places, values) => rows.push((places, values)),
                Contribution::Values(values) => {
                    sum = Some(match sum {
                        Some(sum) => sum + values,
                        None => values,
                    });
                }
            }
        }
        for (places, values) in rows {
            let [_, width] = values.dims();
            let shape = [entry.len() / width, width];
            let table = match sum {
                Some(sum) => sum.reshape(shape),
                None => Tensor::zeros(shape, &values.device()),
            };
            sum = Some(table.add_rows(&places, values).flat());
        }
        sum
    }

    /// The whole contribution to each entry of `layout`.
    pub fn sums(mut self, layout: &Layout) -> impl Iterator<Item = (&Entry, Option<Tensor<1>>)> {
        let entries = layout.entries().iter().enumerate();
        entries.map(move |(number, entry)| (entry, self.take(number, entry)))
    }
}

/// The contributions of a whole model to one shard.
fn whole<'a>(
    chain: &'a dyn Chain,
    arena: &Arena,
    shard: Shard<'a>,
    tell: Tell<'_>,
) -> Result<(Contributions, LateMetrics<'a>), LearnerError> {
    let layout = Chain::layout(chain);
    let parameters = Parameters::whole(arena, layout, Chain::device(chain))?;
    let (gradients, metrics) = chain.finish(0, &parameters, shard, None, tell)?;
    let mut contributions = Contributions::new(layout);
    contributions.add(gradients.entries);
    Ok((contributions, metrics))
}

/// [`Learner::contribute`], which tells parts of the contribution as they become whole.
///
/// # Errors
/// When the samples do not fit the model.
pub fn contribute(
    chain: &dyn Chain,
    arena: &Arena,
    shard: Shard<'_>,
    out: &mut [f32],
    tell: TellPart<'_>,
) -> Result<Metrics, LearnerError> {
    let layout = chain.layout();
    if out.len() != layout.len() {
        return Err(LearnerError(format!(
            "the contribution has room for {} elements; the model's layout has {}",
            out.len(),
            layout.len()
        )));
    }
    let mut tell = |entry: usize, values: &Tensor<1>| {
        if let Some(values) = values.as_slice() {
            tell(layout.entries()[entry].range().start, values);
        }
    };
    let (contributions, metrics) = whole(chain, arena, shard, &mut tell)?;
    for (entry, values) in contributions.sums(layout) {
        let own = &mut out[entry.range()];
        match values {
            Some(values) => own.copy_from_slice(&values.into_vec()?),
            None => own.fill(0.0),
        }
    }
    metrics()
}

impl<C: Chain> Learner for C {
    fn layout(&self) -> Layout {
        Chain::layout(self).clone()
    }

    fn init(&self, seed: u64) -> Vec<f32> {
        let layout = Chain::layout(self);
        let mut arena = vec![0.0; layout.len()];
        for entry in layout.entries() {
            self.first_values(entry, seed, &mut arena[entry.range()]);
        }
        arena
    }

    fn device(&self) -> Option<Device> {
        let device = Chain::device(self);
        (*device != Device::Host).then(|| device.clone())
    }

    fn chain(&self) -> Option<&dyn Chain> {
        Some(self)
    }

    fn contribute(
        &mut self,
        arena: &Arena,
        batch: &Batch,
        rng: &ShardRng,
        out: &mut [f32],
    ) -> Result<Metrics, LearnerError> {
        contribute(self, arena, Shard { batch, rng }, out, &mut |_, _| {})
    }

    fn contribute_on_device(
        &mut self,
        arena: &Arena,
        batch: &Batch,
        rng: &ShardRng,
    ) -> Result<(Tensor<1>, Metrics), LearnerError> {
        let (layout, device) = (Chain::layout(self), Chain::device(self));
        let (contributions, metrics) = whole(self, arena, Shard { batch, rng }, &mut |_, _| {})?;
        let parts = contributions
            .sums(layout)
            .map(|(entry, values)| values.unwrap_or_else(|| Tensor::zeros([entry.len()], device)));
        // The whole contribution is queued before the metrics are waited for.
        let vector = Tensor::cat(parts.collect(), 0);
        Ok((vector, metrics()?))
    }

    fn evaluate(&mut self, arena: &Arena, batch: &Batch) -> Result<Metrics, LearnerError> {
        let parameters = Parameters::whole(arena, Chain::layout(self), Chain::device(self))?;
        self.measure(0, &parameters, batch, None)
    }
}
