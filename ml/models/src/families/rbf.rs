//! The `rbf` family: a radial basis function network (Moody and Darken 1989). A layer of Gaussian
//! units is followed by a linear output layer. The centers start at random training samples, and
//! both the centers and the widths are trained.

use std::ops::Bound::Included;

use muster_tensor::Var;
use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Group, Layout, Learner, Objective, keys};

use crate::family::{
    self, ComputeOptions, ConfigError, DataInitializer, InputKind, ModelSize, SUPERVISED,
    SampleShape,
};
use crate::learner::NetworkLearner;
use crate::limits::MAX_WIDTH;
use crate::network::{Network, Parameter, flatten, unflatten};
use crate::test_case::TestCase;
use crate::{init, ops, statistics};

/// The `rbf` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    OPTIONS:
    NUM_CENTERS: usize = Key::integer("model.centers", 1, MAX_WIDTH as u64, "128")
        .default_to_example()
        .about("Number of Gaussian units.");
    GAMMA: f64 = Key::number("model.gamma", Included(1e-6), Included(1e6), "1.0")
        .default_to_example()
        .about(
            "Initial inverse squared width of the units, relative to the total variance of the \
             features.",
        );
}

const CENTERS: &str = "rbf.centers";
/// The logarithm of each unit's trained factor for `model.gamma`.
const LOG_FACTORS: &str = "rbf.log_factors";

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "rbf"
    }

    fn options(&self) -> &'static [Key] {
        OPTIONS
    }

    fn takes(&self) -> InputKind {
        InputKind::Rows
    }

    fn objectives(&self) -> &'static [Objective] {
        SUPERVISED
    }

    fn scales_inputs_by_default(&self) -> bool {
        true
    }

    fn job_defaults(&self) -> &'static [(&'static str, &'static str)] {
        const { &[(keys::optimizer::LEARNING_RATE.path(), "0.005")] }
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const {
            &[TestCase::new(
                "rbf regression",
                &["centers=5", "gamma=0.2"],
                &[4],
                Objective::Regression,
            )]
        }
    }

    fn data_initializer(&self) -> Option<DataInitializer> {
        Some(|options, dataset, seed| {
            let count = options.value(NUM_CENTERS)?;
            let centers = statistics::random_samples(CENTERS, dataset, count, seed);
            Ok(vec![centers, statistics::gamma(dataset)])
        })
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let widths = [options.value(NUM_CENTERS)?, samples.num_classes];
        Ok(ModelSize::new(samples).with_linears(samples.num_features(), &widths))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let features = samples.num_features();
        let count = options.value(NUM_CENTERS)?;
        let gamma = options.value(GAMMA)?;
        let mut network = Network::with_initializer(initialize);
        network.section("rbf", [features, 1, 1], |layout| {
            // Weight decay would pull the centers away from the data.
            let centers =
                Parameter::with_group(layout, CENTERS.to_owned(), [features, count], Group::Bias);
            let log_factors = Parameter::new(layout, LOG_FACTORS.to_owned(), [count]);
            let unit = Parameter::statistic(layout, statistics::GAMMA, [1]);
            move |samples, pass| {
                let samples = flatten(samples).value();
                let units = ops::ones([samples.dims()[0], 1], &samples.device()) * unit.row(pass);
                let factors = log_factors.get(pass).exp().reshape([1, count]);
                let gammas = Var::from(units.mul_scalar(-gamma)).linear(factors, None);
                let distances = ops::squared_distances(samples, centers.get(pass));
                unflatten((distances * gammas).exp())
            }
        });
        network.declare_activations(5 * count);
        network.output("fc", count, samples.num_classes);
        NetworkLearner::boxed(network, options, samples, compute)
    }
}

fn initialize(layout: &Layout, entry: &Entry, seed: u64, values: &mut [f32]) {
    match entry.name.as_str() {
        LOG_FACTORS => values.fill(0.0),
        _ => init::kaiming_uniform(layout, entry, seed, values),
    }
}
