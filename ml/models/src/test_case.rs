//! [`TestCase`], a small configuration of a family, and the samples that checks run it on.

use muster_trainer::job::{Affects, Table};
use muster_trainer::rng::ParamRng;
use muster_trainer::{Batch, Inputs, Objective, keys};

use crate::family::{InputKind, SampleShape};

const NUM_SAMPLES: usize = 3;
const VOCABULARY: usize = 20;

/// A model configuration that runs in milliseconds, for automated checks.
#[derive(Clone, Copy, Debug)]
pub struct TestCase {
    /// The name of the check in `muster doctor --compute`.
    pub name: &'static str,
    /// The model options, such as `hidden=[8]`.
    pub settings: &'static [&'static str],
    /// The shape of one sample.
    pub shape: &'static [usize],
    pub objective: Objective,
    /// See [`Self::with_own_gradient_test`].
    pub has_own_gradient_test: bool,
}

impl TestCase {
    /// Creates a case for a model that is trained by the gradient of its loss.
    #[must_use]
    pub const fn new(
        name: &'static str,
        settings: &'static [&'static str],
        shape: &'static [usize],
        objective: Objective,
    ) -> Self {
        Self {
            name,
            settings,
            shape,
            objective,
            has_own_gradient_test: false,
        }
    }

    /// Exempts the case from the comparison with f32 finite differences of its `loss` and `penalty`
    /// metrics. The family must then test its update in another way.
    #[must_use]
    pub const fn with_own_gradient_test(mut self) -> Self {
        self.has_own_gradient_test = true;
        self
    }

    /// Adds the case's objective to the model's parsed options.
    #[must_use]
    pub fn with_objective(&self, mut options: Table) -> Table {
        options.set(keys::data::OBJECTIVE, self.objective, Affects::State);
        options
    }

    /// Returns a fixed batch for a family that takes `input`, and the shape of its samples.
    #[must_use]
    pub fn samples(&self, input: InputKind) -> (SampleShape, Batch) {
        let len = NUM_SAMPLES * self.shape.iter().product::<usize>();
        let normal = |name, len| {
            let mut values = vec![0.0; len];
            ParamRng::new(3, name).normal(&mut values);
            values
        };
        let tokens = |offset| (0..len).map(move |index| ((index * 7 + offset) % VOCABULARY) as u32);
        let (num_classes, labels) = match (input, self.objective) {
            (InputKind::Tokens, _) => (VOCABULARY, tokens(1).collect()),
            (_, Objective::Classification) => (3, vec![0, 2, 1]),
            (_, Objective::Regression) => {
                let targets = normal("targets", 2 * NUM_SAMPLES);
                (2, targets.into_iter().map(f32::to_bits).collect())
            }
            (_, Objective::Unsupervised) => (0, Vec::new()),
        };
        let batch = Batch {
            shape: self.shape.to_vec(),
            inputs: match input {
                InputKind::Tokens => Inputs::Tokens(tokens(0).collect()),
                InputKind::Rows | InputKind::Images => Inputs::Features(normal("samples", len)),
            },
            labels,
        };
        let shape = self.shape.to_vec();
        (SampleShape { shape, num_classes }, batch)
    }
}
