//! The `autoencoder` family: a multilayer perceptron that compresses a sample to a code and
//! reconstructs it. The reconstruction error is the sample's anomaly score.
//!
//! A denoising autoencoder (Vincent et al. 2008) is trained on inputs with Gaussian noise. A
//! variational one (Kingma and Welling 2014) samples its code during training, and uses the mean of
//! that distribution during evaluation.

use muster_tensor::{Tensor, Var};
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Layout, Learner, Objective};

use crate::family::{self, ComputeOptions, ConfigError, InputKind, ModelSize, SampleShape};
use crate::learner::NetworkLearner;
use crate::limits::MAX_WIDTH;
use crate::network::{ForwardPass, Linear, Network, NoiseVariance, flatten, unflatten};
use crate::ops;
use crate::output::{Output, OutputKind};
use crate::shared_keys::{self, widths};
use crate::test_case::TestCase;

/// The `autoencoder` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    OPTIONS:
    VARIANT: String = shared_keys::variant(&["plain", "denoising", "variational"], "\"plain\"")
        .about("\"plain\", \"denoising\" or \"variational\".");
    HIDDEN: Vec<u32> = shared_keys::HIDDEN.key
        .example("[128]")
        .about("Width of each hidden layer of the encoder; the decoder mirrors them.");
    CODE: usize = Key::integer("model.code", 1, MAX_WIDTH as u64, "32")
        .optional()
        .about("Size of the code; default: half the number of features, at most 32.");
    NOISE: f64 = shared_keys::NOISE
        .about("Denoising only: standard deviation of the noise added to the preprocessed inputs.");
    KL_WEIGHT: f64 = shared_keys::KL_WEIGHT
        .about("Variational only: weight of the KL divergence (beta); 1 maximizes the ELBO.");
}

const SCORES: [&str; 1] = ["anomaly_score"];

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "autoencoder"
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

    fn test_cases(&self) -> &'static [TestCase] {
        const fn case(name: &'static str, settings: &'static [&'static str]) -> TestCase {
            TestCase::new(name, settings, &[6], Objective::Unsupervised)
        }
        const {
            &[
                case(
                    "denoising autoencoder",
                    &["variant=denoising", "hidden=[9, 7]"],
                ),
                case(
                    "variational autoencoder",
                    &["variant=variational", "hidden=[9]"],
                ),
            ]
        }
    }

    fn outputs(&self, options: &Table, samples: &SampleShape) -> Result<Vec<Output>, TableError> {
        Ok(vec![
            Output::new(SCORES[0], 1, OutputKind::Score),
            Output::new("code", code_len(options, samples)?, OutputKind::Features),
            Output::new("reconstruction", samples.num_features(), OutputKind::Inputs),
        ])
    }

    fn warnings(
        &self,
        options: &Table,
        samples: &SampleShape,
        _num_samples: u64,
        _num_steps: u64,
    ) -> Result<Vec<String>, TableError> {
        let code = code_len(options, samples)?;
        let features = samples.num_features();
        let can_copy = code >= features && options.text(VARIANT)? == "plain";
        let warning = format!(
            "a code of size {code} can copy all {features} features, so anomaly scores may be \
             meaningless; lower model.code, or choose another model.variant"
        );
        Ok(Vec::from_iter(can_copy.then_some(warning)))
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let hidden = widths(options)?;
        let features = samples.num_features();
        let mirrored = hidden.iter().rev().copied().collect();
        let widths = [
            hidden,
            vec![code_len(options, samples)?],
            mirrored,
            vec![features],
        ];
        Ok(ModelSize::new(samples).with_linears(features, &widths.concat()))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let hidden = widths(options)?;
        let features = samples.num_features();
        let code = code_len(options, samples)?;
        let variant = options.text(VARIANT)?;
        let noise = options.value(NOISE)?;
        let kl_weight = options.value(KL_WEIGHT)?;
        let mut network = Network::new();
        network.section("autoencoder", [features, 1, 1], |layout| {
            let is_variational = variant == "variational";
            let num_encoded = if is_variational { 2 * code } else { code };
            let encoder = [&[features][..], &hidden, &[num_encoded]].concat();
            let mut decoder = [&[features][..], &hidden, &[code]].concat();
            decoder.reverse();
            let model = Autoencoder {
                encoder: layers(layout, "encoder", &encoder),
                decoder: layers(layout, "decoder", &decoder),
                code,
                noise: (variant == "denoising").then_some(noise),
                variational: is_variational.then(|| (kl_weight, NoiseVariance::new(layout, 1))),
            };
            move |samples, pass| unflatten(model.forward(flatten(samples).value(), pass))
        });
        network.declare_activations(4 * (features + code + hidden.iter().sum::<usize>()));
        NetworkLearner::with_scores(network, &SCORES, options, samples, compute)
    }
}

fn code_len(options: &Table, samples: &SampleShape) -> Result<usize, TableError> {
    let default = (samples.num_features() / 2).clamp(1, 32);
    Ok(options.optional(CODE)?.unwrap_or(default))
}

/// Creates the layers `{prefix}1`, `{prefix}2` and so on between consecutive `widths`.
fn layers(layout: &mut Layout, prefix: &str, widths: &[usize]) -> Vec<Linear> {
    let layer = |(number, pair): (u32, &[usize])| {
        Linear::new(layout, &format!("{prefix}{number}"), pair[0], pair[1])
    };
    (1..).zip(widths.windows(2)).map(layer).collect()
}

/// Applies `layers` with ReLU between them.
fn apply(layers: &[Linear], input: Var<2>, pass: &ForwardPass<'_>) -> Var<2> {
    let first = layers[0].forward(input, pass);
    (layers[1..].iter()).fold(first, |hidden, layer| layer.forward(hidden.relu(), pass))
}

#[derive(Debug)]
struct Autoencoder {
    /// The variational encoder outputs the mean of the code, followed by its log-variance.
    encoder: Vec<Linear>,
    decoder: Vec<Linear>,
    code: usize,
    /// The standard deviation of the input noise.
    noise: Option<f64>,
    /// The weight of the KL divergence, and the decoder's variance.
    variational: Option<(f64, NoiseVariance)>,
}

impl Autoencoder {
    /// Returns the mean squared reconstruction error of each sample.
    fn forward(&self, samples: Tensor<2>, pass: &mut ForwardPass<'_>) -> Var<2> {
        let rng = pass.training_rng();
        let mut input = samples.clone();
        if let Some((rng, noise)) = rng.zip(self.noise) {
            let normal = ops::normal(rng, "noise", samples.dims(), &samples.device());
            input = input + normal.mul_scalar(noise);
        }
        let encoded = apply(&self.encoder, input.into(), pass);
        let (code, divergence) = match self.variational.and(rng) {
            Some(rng) => {
                let (code, divergence) = self.sample_code(encoded, rng);
                (code, Some(divergence))
            }
            None => (encoded.slice_dim(1, 0..self.code), None),
        };
        let reconstruction = apply(&self.decoder, code.clone(), pass);
        if rng.is_none() {
            pass.outputs.extend([code.value(), reconstruction.value()]);
        }
        let num_values = samples.num_elements() as f64;
        let errors = ops::mean_squared_errors(reconstruction, samples);
        if let Some((divergence, (weight, variance))) = divergence.zip(self.variational) {
            // The negative ELBO of a Gaussian decoder, scaled so that its first term is the mean
            // squared error.
            let factor = variance.value(pass).mul_scalar(2.0 * weight / num_values);
            pass.penalty = Some(divergence * factor.into());
            variance.update(pass, errors.value());
        }
        errors
    }

    /// Samples a code, and returns it with its KL divergence from the standard normal prior, summed
    /// over the samples.
    fn sample_code(&self, encoded: Var<2>, rng: &ShardRng) -> (Var<2>, Var<2>) {
        let mean = encoded.clone().slice_dim(1, 0..self.code);
        let log_variance = encoded.slice_dim(1, self.code..2 * self.code);
        let deviation = log_variance.clone().mul_scalar(0.5).exp();
        let normal = ops::normal(rng, "code", mean.dims(), &mean.device());
        let code = mean.clone() + deviation.clone() * normal.into();
        let terms = (ops::square(mean) + ops::square(deviation) - log_variance).add_scalar(-1.0);
        (code, ops::sum(terms).mul_scalar(0.5))
    }
}
