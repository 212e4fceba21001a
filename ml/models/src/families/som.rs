//! The `som` family: a self-organizing map (Kohonen 1982), a grid of cells in which neighbouring
//! cells represent similar samples.
//!
//! Kohonen's rule moves each cell toward a sample, weighted by the cell's grid distance from the
//! sample's best-matching cell. With these weights held constant, the rule is the gradient of a
//! weighted sum of squared distances, so the job's optimizer applies it.

use std::ops::Bound::Included;

use muster_tensor::{Device, Tensor, Var};
use muster_trainer::job::spec::MAX_STEPS;
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Group, Learner, Objective, keys};

use crate::family::{
    self, ComputeOptions, ConfigError, DataInitializer, InputKind, ModelSize, SampleShape,
};
use crate::learner::NetworkLearner;
use crate::network::{ForwardPass, Network, Parameter, flatten, unflatten};
use crate::output::{Output, OutputKind};
use crate::test_case::TestCase;
use crate::{ops, statistics};

/// The `som` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    /// The family's keys in `[model]`.
    pub OPTIONS:
    ROWS: usize = Key::integer("model.rows", 1, 256, "10")
        .default_to_example()
        .about("Number of rows of the map.");
    COLUMNS: usize = Key::integer("model.columns", 2, 256, "10")
        .default_to_example()
        .about("Number of columns of the map.");
    RADIUS: f64 = Key::number("model.radius", Included(0.01), Included(256.0), "0.4")
        .default_to_example()
        .about("Final standard deviation of the Gaussian neighbourhood, in cells.");
    ORDERING_STEPS: u64 = Key::integer("model.ordering_steps", 0, MAX_STEPS, "2000")
        .default_to_example()
        .about("Steps in which the neighbourhood shrinks from half the map to its final radius.");
}

const SCORES: [&str; 2] = ["quantization_error", "topographic_error"];
const WEIGHT: &str = "map.weight";

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "som"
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
                (keys::built_in::STEPS.path(), "3000"),
                (keys::train::EVALUATE_EVERY_STEPS.path(), "100"),
                (keys::optimizer::LEARNING_RATE.path(), "0.02"),
                (keys::schedule::KIND.path(), "cosine"),
            ]
        }
    }

    fn runs_on_gpus(&self) -> bool {
        false
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const SETTINGS: &[&str] = &["rows=2", "columns=3"];
        const {
            &[
                TestCase::new("som", SETTINGS, &[4], Objective::Unsupervised)
                    .with_own_gradient_test(),
            ]
        }
    }

    fn outputs(&self, _: &Table, _: &SampleShape) -> Result<Vec<Output>, TableError> {
        let scores = SCORES.map(|name| Output::new(name, 1, OutputKind::Score));
        let cell = ["map_row", "map_column"].map(|name| Output::new(name, 1, OutputKind::Index));
        Ok([scores, cell].concat())
    }

    fn data_initializer(&self) -> Option<DataInitializer> {
        Some(|options, dataset, seed| {
            let num_cells = Map::new(options)?.num_cells();
            Ok(vec![statistics::random_samples(
                WEIGHT, dataset, num_cells, seed,
            )])
        })
    }

    fn warnings(
        &self,
        options: &Table,
        _: &SampleShape,
        _num_samples: u64,
        num_steps: u64,
    ) -> Result<Vec<String>, TableError> {
        let ordering_steps = Map::new(options)?.ordering_steps;
        let warning = format!(
            "the job ends after {num_steps} steps, before the neighbourhood has shrunk \
             (model.ordering_steps = {ordering_steps}); train longer, or lower that key"
        );
        let mut warnings = Vec::from_iter((num_steps < ordering_steps).then_some(warning));
        if options.get(keys::model::FROM).is_some() && ordering_steps > 0 {
            let advice = "set model.ordering_steps = 0 to keep its layout";
            warnings.push(format!(
                "the map in model.from will be ordered again; {advice}"
            ));
        }
        Ok(warnings)
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let num_cells = Map::new(options)?.num_cells() as u64;
        Ok(
            ModelSize::new(samples)
                .with_layer(samples.num_features() as u64 * num_cells, num_cells),
        )
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let map = Map::new(options)?;
        let features = samples.num_features();
        let mut network = Network::new();
        network.section("map", [features, 1, 1], |layout| {
            // Weight decay would pull the cells away from the data.
            let shape = [features, map.num_cells()];
            let weight = Parameter::with_group(layout, WEIGHT.to_owned(), shape, Group::Bias);
            move |samples, pass| {
                let scores = map.forward(flatten(samples).value(), weight.get(pass), pass);
                unflatten(scores.into())
            }
        });
        network.declare_activations(4 * map.num_cells());
        NetworkLearner::with_scores(network, &SCORES, options, samples, compute)
    }
}

/// The grid, whose cells are numbered in row-major order.
#[derive(Clone, Copy, Debug)]
struct Map {
    rows: usize,
    columns: usize,
    final_radius: f64,
    ordering_steps: u64,
}

impl Map {
    fn new(options: &Table) -> Result<Self, TableError> {
        Ok(Self {
            rows: options.value(ROWS)?,
            columns: options.value(COLUMNS)?,
            final_radius: options.value(RADIUS)?,
            ordering_steps: options.value(ORDERING_STEPS)?,
        })
    }

    fn num_cells(self) -> usize {
        self.rows * self.columns
    }

    fn position(self, cell: usize) -> [usize; 2] {
        [cell / self.columns, cell % self.columns]
    }

    fn squared_grid_distance(self, cell: usize, other: usize) -> usize {
        let cell = self.position(cell);
        let other = self.position(other);
        cell[0].abs_diff(other[0]).pow(2) + cell[1].abs_diff(other[1]).pow(2)
    }

    /// Returns the neighbourhood's radius, which shrinks quadratically.
    fn radius(self, step: u64) -> f64 {
        let remaining =
            self.ordering_steps.saturating_sub(step) as f64 / self.ordering_steps.max(1) as f64;
        let excess = (self.rows.max(self.columns) as f64 / 2.0 - self.final_radius).max(0.0);
        self.final_radius + excess * remaining * remaining
    }

    /// Returns each sample's distance from its best-matching cell, and 1 if the second-best cell is
    /// not one of that cell's eight neighbours.
    fn forward(self, samples: Tensor<2>, weight: Var<2>, pass: &mut ForwardPass<'_>) -> Tensor<2> {
        let [num_samples, _] = samples.dims();
        let distances = ops::squared_distances(samples, weight);
        let mut best_cells = Vec::new();
        let mut scores = Vec::new();
        for row in ops::to_host(distances.value()).chunks_exact(self.num_cells()) {
            let nearest = |excluded: Option<usize>| {
                let cells = (0..row.len()).filter(|cell| Some(*cell) != excluded);
                cells
                    .min_by(|a, b| row[*a].total_cmp(&row[*b]))
                    .unwrap_or_default()
            };
            let best = nearest(None);
            let is_distant = self.squared_grid_distance(best, nearest(Some(best))) > 2;
            scores.extend([row[best].sqrt(), f32::from(is_distant)]);
            best_cells.push(best);
        }
        let matrix = |values, width| Tensor::new(values, [num_samples, width], &Device::Host);
        if let Some(rng) = pass.training_rng() {
            let radius = self.radius(rng.step());
            let grid_distances = best_cells.iter().flat_map(|&best| {
                (0..self.num_cells()).map(move |cell| self.squared_grid_distance(best, cell) as f32)
            });
            let exponents = matrix(grid_distances.collect(), self.num_cells())
                .mul_scalar(-0.5 / (radius * radius));
            let energy = ops::sum(distances * exponents.exp().into());
            pass.surrogate_loss = Some(energy.mul_scalar(0.5 / num_samples as f64));
        } else {
            let positions = best_cells.iter().flat_map(|&cell| self.position(cell));
            pass.outputs
                .push(matrix(positions.map(|index| index as f32).collect(), 2));
        }
        matrix(scores, SCORES.len())
    }
}
