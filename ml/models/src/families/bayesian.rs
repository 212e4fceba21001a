//! The `bayesian` family: a multilayer perceptron with a Gaussian distribution over each weight,
//! trained with Bayes by backprop (Blundell et al. 2015).
//!
//! Each shard trains with one draw of the weights. Evaluation averages over fixed draws, so the
//! prediction for a sample does not depend on the other samples.

use std::ops::Bound::Included;

use muster_tensor::{Tensor, Var};
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Entry, Group, Layout, Learner, Objective, keys};

use crate::family::{
    self, ComputeOptions, ConfigError, DataInitializer, InputKind, ModelSize, SUPERVISED,
    SampleShape,
};
use crate::learner::NetworkLearner;
use crate::loss::TargetScale;
use crate::network::{ForwardPass, Network, NoiseVariance, Parameter, flatten, unflatten};
use crate::output::{Output, OutputKind};
use crate::shared_keys::{self, widths};
use crate::statistics::SAMPLE_WEIGHT;
use crate::test_case::TestCase;
use crate::{init, ops};

/// The `bayesian` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    OPTIONS:
    HIDDEN: Vec<u32> = shared_keys::HIDDEN.key;
    PRIOR: f64 = Key::number("model.prior", Included(1e-3), Included(1e3), "1.0")
        .default_to_example()
        .about("Standard deviation of the Gaussian prior over each weight.");
    KL_WEIGHT: f64 = shared_keys::KL_WEIGHT
        .example("0.1")
        .about(
            "Weight of the KL divergence; 1 maximizes the ELBO, and less tempers the posterior.",
        );
    DRAWS: usize = Key::integer("model.draws", 2, 1024, "32")
        .default_to_example()
        .about("Number of weight draws that a prediction averages over.");
}

/// The suffix of a parameter that holds the logarithms of standard deviations.
const LOG_DEVIATION: &str = "_log_deviation";
/// The initial value of such a parameter.
const INITIAL_LOG_DEVIATION: f32 = -3.5;

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "bayesian"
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
        const { &[(keys::optimizer::LEARNING_RATE.path(), "0.003")] }
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const SETTINGS: &[&str] = &["hidden=[7]", "prior=0.5", "kl_weight=0.002"];
        const {
            &[
                TestCase::new(
                    "bayesian classification",
                    SETTINGS,
                    &[5],
                    Objective::Classification,
                ),
                TestCase::new("bayesian regression", SETTINGS, &[5], Objective::Regression),
            ]
        }
    }

    fn outputs(&self, options: &Table, samples: &SampleShape) -> Result<Vec<Output>, TableError> {
        Ok(vec![match Objective::from_table(options)? {
            Objective::Regression => {
                Output::new("uncertainty", samples.num_classes, OutputKind::Targets)
            }
            _ => Output::new("uncertainty", 1, OutputKind::Number),
        }])
    }

    fn data_initializer(&self) -> Option<DataInitializer> {
        Some(|_, dataset, _| {
            let weight = (1.0 / dataset.train_len() as f64) as f32;
            Ok(vec![(SAMPLE_WEIGHT.to_owned(), vec![weight])])
        })
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let widths = [widths(options)?, vec![samples.num_classes]].concat();
        let means = ModelSize::new(samples).with_linears(samples.num_features(), &widths);
        Ok(means.with_layer(means.num_parameters, 0))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let features = samples.num_features();
        let outputs = samples.num_classes;
        let widths = [vec![features], widths(options)?, vec![outputs]].concat();
        let is_regression = Objective::from_table(options)? == Objective::Regression;
        let prior = options.value(PRIOR)?;
        let kl_weight = options.value(KL_WEIGHT)?;
        let num_draws = options.value(DRAWS)?;
        let mut network = Network::with_initializer(initialize);
        network.section("bayesian", [features, 1, 1], |layout| {
            let layer = |(number, pair): (u32, &[usize])| {
                [
                    Gaussian::new(layout, format!("fc{number}.weight"), [pair[0], pair[1]]),
                    Gaussian::new(layout, format!("fc{number}.bias"), [pair[1]]),
                ]
            };
            let model = Bayesian {
                layers: (1..).zip(widths.windows(2)).map(layer).collect(),
                sample_weight: Parameter::statistic(layout, SAMPLE_WEIGHT, [1]),
                regression: is_regression.then(|| {
                    (
                        TargetScale::new(layout, outputs),
                        NoiseVariance::new(layout, outputs),
                    )
                }),
                prior,
                kl_weight,
                num_draws,
            };
            move |samples, pass| {
                unflatten(match pass.training_rng() {
                    Some(rng) => model.train(flatten(samples), rng, pass),
                    None => model.predict(&flatten(samples), pass).into(),
                })
            }
        });
        network.declare_activations(2 * widths.iter().sum::<usize>() + num_draws * outputs);
        NetworkLearner::boxed(network, options, samples, compute)
    }
}

fn initialize(layout: &Layout, entry: &Entry, seed: u64, values: &mut [f32]) {
    if entry.name.ends_with(LOG_DEVIATION) {
        values.fill(INITIAL_LOG_DEVIATION);
    } else {
        init::kaiming_uniform(layout, entry, seed, values);
    }
}

/// A matrix of independent Gaussian variables. The prior takes the place of weight decay.
#[derive(Debug)]
struct Gaussian {
    name: String,
    mean: Parameter<2>,
    log_deviation: Parameter<2>,
}

impl Gaussian {
    /// Creates a matrix, or a vector that is used as a matrix with one row.
    fn new<const D: usize>(layout: &mut Layout, name: String, shape: [usize; D]) -> Self {
        let [mean, log_deviation] = [name.clone(), format!("{name}{LOG_DEVIATION}")]
            .map(|name| Parameter::with_group(layout, name, shape, Group::Bias).as_matrix());
        Self {
            name,
            mean,
            log_deviation,
        }
    }

    /// Draws the matrix, and returns it with its KL divergence from `N(0, prior^2)`.
    fn draw(&self, prior: f64, rng: &ShardRng, pass: &ForwardPass<'_>) -> (Var<2>, Var<2>) {
        let mean = self.mean.get(pass);
        let log_deviation = self.log_deviation.get(pass);
        let deviation = log_deviation.clone().exp();
        let normal = ops::normal(rng, &self.name, mean.dims(), &mean.device());
        let values = mean.clone() + deviation.clone() * normal.into();
        let squares =
            (ops::square(mean) + ops::square(deviation)).mul_scalar(0.5 / (prior * prior));
        (
            values,
            ops::sum((squares - log_deviation).add_scalar(prior.ln() - 0.5)),
        )
    }

    /// Returns a function that computes a fixed draw from its number.
    ///
    /// The draws share one random matrix, whose rows and columns get other signs in each (Flipout,
    /// Wen et al. 2018). They are uncorrelated, and far cheaper than a new matrix per draw.
    fn fixed_draws(&self, pass: &ForwardPass<'_>) -> impl Fn(usize) -> Var<2> + use<> {
        let mean = self.mean.value(pass);
        let name = self.name.clone();
        let shape @ [rows, columns] = mean.dims();
        let device = mean.device();
        let normal = ops::normal(&ShardRng::new(0, 0, 0), &name, shape, &device);
        let perturbation = self.log_deviation.value(pass).exp() * normal;
        move |draw| {
            let mut signs = vec![0.0; rows + columns];
            ShardRng::new(1, draw as u64, 0)
                .stream(&name)
                .uniform(&mut signs);
            signs
                .iter_mut()
                .for_each(|sign| *sign = (*sign - 0.5).signum());
            let column_signs = Tensor::new(signs.split_off(rows), [1, columns], &device);
            let signs = Tensor::new(signs, [rows, 1], &device).matmul(column_signs);
            (mean.clone() + perturbation.clone() * signs).into()
        }
    }
}

/// Applies linear layers, given as weights and biases, with ReLU between them.
fn forward(samples: Var<2>, layers: impl Iterator<Item = [Var<2>; 2]>) -> Var<2> {
    layers
        .enumerate()
        .fold(samples, |input, (index, [weight, bias])| {
            let input = if index == 0 { input } else { input.relu() };
            let [_, outputs] = bias.dims();
            input.linear(weight, Some(bias.reshape([outputs])))
        })
}

#[derive(Debug)]
struct Bayesian {
    /// The weights and biases of each layer.
    layers: Vec<[Gaussian; 2]>,
    sample_weight: Parameter<1>,
    regression: Option<(TargetScale, NoiseVariance)>,
    prior: f64,
    kl_weight: f64,
    num_draws: usize,
}

impl Bayesian {
    fn train(&self, samples: Var<2>, rng: &ShardRng, pass: &mut ForwardPass<'_>) -> Var<2> {
        let mut divergence = Var::from(Tensor::zeros([1, 1], &samples.device()));
        let mut draw = |matrix: &Gaussian| {
            let (values, term) = matrix.draw(self.prior, rng, pass);
            divergence = divergence.clone() + term;
            values
        };
        let layers = self
            .layers
            .iter()
            .map(|layer| layer.each_ref().map(&mut draw));
        let outputs = forward(samples, layers);
        let mut factor = self.sample_weight.row(pass).mul_scalar(self.kl_weight);
        if let Some((scale, variance)) = self.regression {
            // The negative ELBO of a Gaussian likelihood, scaled so that its first term is the mean
            // squared error.
            let mean_variance = variance.value(pass).mean_dim(1);
            factor = factor * mean_variance.mul_scalar(2.0 / outputs.dims()[1] as f64);
            let errors = scale.errors(outputs.value(), pass);
            variance.update(pass, errors.clone() * errors);
        }
        pass.penalty = Some(divergence * factor.into());
        outputs
    }

    /// Returns the log-probabilities or the mean of the predictive distribution. Outputs its
    /// entropy or standard deviation as the uncertainty.
    fn predict(&self, samples: &Var<2>, pass: &mut ForwardPass<'_>) -> Tensor<2> {
        let draws = |matrix: &Gaussian| matrix.fixed_draws(pass);
        let layers: Vec<_> = self
            .layers
            .iter()
            .map(|layer| layer.each_ref().map(draws))
            .collect();
        let outputs = (0..self.num_draws).map(|draw| {
            let layers = layers
                .iter()
                .map(|[weight, bias]| [weight(draw), bias(draw)]);
            forward(samples.clone(), layers).value()
        });
        let (prediction, uncertainty) = match self.regression {
            Some((scale, noise_variance)) => {
                let outputs: Vec<_> = outputs.collect();
                let prediction = mean(outputs.iter().cloned());
                let errors = outputs
                    .into_iter()
                    .map(|output| output - prediction.clone());
                let variance = mean(errors.map(|error| error.clone() * error));
                let deviation = (variance + noise_variance.value(pass)).sqrt();
                (prediction, deviation * scale.deviations(pass))
            }
            None => {
                let probabilities = mean(outputs.map(Tensor::softmax));
                // The offset keeps the logarithm finite if a probability underflows in every draw.
                let logarithms = probabilities.clone().add_scalar(1e-30).log();
                let entropy = (probabilities * logarithms.clone())
                    .sum_dim(1)
                    .mul_scalar(-1.0);
                (logarithms, entropy)
            }
        };
        pass.outputs.push(uncertainty);
        prediction
    }
}

fn mean(tensors: impl ExactSizeIterator<Item = Tensor<2>>) -> Tensor<2> {
    let factor = 1.0 / tensors.len() as f64;
    let sum = tensors.reduce(|sum, tensor| sum + tensor);
    sum.expect("invariant: there are at least two draws")
        .mul_scalar(factor)
}
