//! The `hopfield` family: an associative memory, which recalls a stored pattern from a corrupted
//! one. `classic` and `modern` contain the two variants.

mod classic;
mod modern;

use std::ops::Bound::Included;

use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Learner, Objective, keys};

use crate::family::{
    self, ComputeOptions, ConfigError, DataInitializer, InputKind, ModelSize, SampleShape,
};
use crate::learner::NetworkLearner;
use crate::limits::MAX_WIDTH;
use crate::output::{Output, OutputKind};
use crate::test_case::TestCase;
use crate::{shared_keys, statistics};

/// The `hopfield` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    OPTIONS:
    VARIANT: String = shared_keys::variant(&["classic", "modern"], "\"modern\"")
        .about("\"classic\" for binary patterns and the Hebbian rule, or \"modern\".");
    NUM_PATTERNS: usize = Key::integer("model.patterns", 1, MAX_WIDTH as u64, "256")
        .default_to_example()
        .about(
            "Modern only: number of stored patterns. With more samples, prototypes are learned.",
        );
    BETA: f64 = Key::number("model.beta", Included(1e-3), Included(1e6), "32.0")
        .default_to_example()
        .about("Modern only: inverse temperature, relative to the total variance of the features.");
    NOISE: f64 = shared_keys::NOISE.about(
        "Modern only: standard deviation of the noise added to the preprocessed training cues.",
    );
}

const SCORES: [&str; 1] = ["recall_error"];

/// The number of random patterns per unit that a classic network can recall (Amit et al. 1985).
const CLASSIC_CAPACITY: f64 = 0.138;

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "hopfield"
    }

    fn options(&self) -> &'static [Key] {
        OPTIONS
    }

    fn takes(&self) -> InputKind {
        InputKind::Rows
    }

    fn objectives(&self) -> &'static [Objective] {
        &[Objective::Unsupervised]
    }

    fn job_defaults(&self) -> &'static [(&'static str, &'static str)] {
        const {
            &[
                // A memory must store every pattern.
                (keys::data::HOLDOUT.path(), "0.0"),
                (keys::built_in::STEPS.path(), "1000"),
                (keys::train::EVALUATE_EVERY_STEPS.path(), "250"),
            ]
        }
    }

    fn runs_on_gpus(&self) -> bool {
        false
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const {
            &[
                TestCase::new(
                    "modern hopfield",
                    &["patterns=4", "beta=0.5"],
                    &[5],
                    Objective::Unsupervised,
                ),
                TestCase::new(
                    "classic hopfield",
                    &["variant=classic"],
                    &[5],
                    Objective::Unsupervised,
                )
                .with_own_gradient_test(),
            ]
        }
    }

    fn outputs(&self, _: &Table, samples: &SampleShape) -> Result<Vec<Output>, TableError> {
        Ok(vec![
            Output::new(SCORES[0], 1, OutputKind::Score),
            Output::new("recalled", samples.num_features(), OutputKind::Inputs),
        ])
    }

    fn data_initializer(&self) -> Option<DataInitializer> {
        Some(|options, dataset, seed| {
            if is_classic(options)? {
                return Ok(statistics::feature_ranges(dataset));
            }
            let count = options.value(NUM_PATTERNS)?;
            let patterns = statistics::random_samples(modern::PATTERNS, dataset, count, seed);
            Ok(vec![patterns, statistics::gamma(dataset)])
        })
    }

    fn warnings(
        &self,
        options: &Table,
        samples: &SampleShape,
        num_samples: u64,
        _num_steps: u64,
    ) -> Result<Vec<String>, TableError> {
        let units = samples.num_features();
        let (capacity, consequence) = if is_classic(options)? {
            (
                (CLASSIC_CAPACITY * units as f64) as u64,
                "so recall will fail; use fewer patterns, or variant = \"modern\"",
            )
        } else {
            (
                options.value(NUM_PATTERNS)? as u64,
                "so it recalls prototypes; raise model.patterns to store every sample",
            )
        };
        let warning = format!(
            "the data has {num_samples} patterns, but this network stores at most {capacity}, {consequence}"
        );
        Ok(Vec::from_iter((num_samples > capacity).then_some(warning)))
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        if is_classic(options)? && options.get(keys::model::FROM).is_some() {
            let message = "a classic Hopfield network cannot be fine-tuned; remove model.from, and \
                           train on the old and new patterns together";
            return Err(ConfigError::new(keys::model::FROM, message.to_owned()));
        }
        let features = samples.num_features() as u64;
        let width = if is_classic(options)? {
            features
        } else {
            options.value(NUM_PATTERNS)? as u64
        };
        Ok(ModelSize::new(samples).with_layer(features * width, width))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let network = if is_classic(options)? {
            classic::network(samples.num_features())
        } else {
            modern::network(options, samples.num_features())?
        };
        NetworkLearner::with_scores(network, &SCORES, options, samples, compute)
    }
}

fn is_classic(options: &Table) -> Result<bool, TableError> {
    Ok(options.text(VARIANT)? == "classic")
}
