//! The `dbn` family: a deep belief network (Hinton et al. 2006), a stack of restricted Boltzmann
//! machines (RBMs) with binary units. Features are mapped to `[0, 1]` and used as probabilities.
//!
//! The step number determines what is trained. First, each RBM in turn is pretrained with
//! contrastive divergence, while a classifier's output layer learns from the fixed features. Then a
//! classifier is fine-tuned with backpropagation, and an unsupervised model keeps training its top
//! RBM.

use muster_tensor::{Device, Tensor, Var};
use muster_trainer::job::spec::MAX_STEPS;
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Group, Layout, Learner, Objective, keys};

use crate::family::{
    self, ComputeOptions, ConfigError, DataInitializer, InputKind, ModelSize, SampleShape,
};
use crate::learner::NetworkLearner;
use crate::network::{ForwardPass, Network, Parameter, flatten, unflatten};
use crate::output::{Output, OutputKind};
use crate::shared_keys::{self, widths};
use crate::test_case::TestCase;
use crate::{ops, statistics};

/// The `dbn` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    OPTIONS:
    HIDDEN: Vec<u32> = shared_keys::HIDDEN.key
        .example("[256, 128]")
        .about("Number of hidden units of each RBM.");
    PRETRAIN_STEPS: u64 = Key::integer("model.pretrain_steps", 0, MAX_STEPS, "1500")
        .default_to_example()
        .about("Steps of contrastive divergence for each RBM, before fine-tuning starts.");
    GIBBS_STEPS: u32 = Key::integer("model.gibbs_steps", 1, 1000, "1")
        .default_to_example()
        .about("Gibbs sampling steps per update: the k of CD-k.");
}

const SCORES: [&str; 1] = ["reconstruction_error"];

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "dbn"
    }

    fn options(&self) -> &'static [Key] {
        OPTIONS
    }

    fn takes(&self) -> InputKind {
        InputKind::Rows
    }

    fn objectives(&self) -> &'static [Objective] {
        &[Objective::Classification, Objective::Unsupervised]
    }

    fn scales_inputs_by_default(&self) -> bool {
        true
    }

    fn job_defaults(&self) -> &'static [(&'static str, &'static str)] {
        const {
            &[
                (keys::built_in::STEPS.path(), "5000"),
                (keys::train::EVALUATE_EVERY_STEPS.path(), "100"),
                (keys::optimizer::LEARNING_RATE.path(), "0.003"),
            ]
        }
    }

    fn runs_on_gpus(&self) -> bool {
        false
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const PRETRAINING: &[&str] = &["hidden=[6, 4]", "pretrain_steps=2"];
        const FINE_TUNING: &[&str] = &["hidden=[6, 4]", "pretrain_steps=0"];
        const {
            &[
                TestCase::new(
                    "dbn pretraining",
                    PRETRAINING,
                    &[5],
                    Objective::Classification,
                )
                .with_own_gradient_test(),
                TestCase::new(
                    "dbn fine-tuning",
                    FINE_TUNING,
                    &[5],
                    Objective::Classification,
                ),
                TestCase::new(
                    "dbn without labels",
                    FINE_TUNING,
                    &[5],
                    Objective::Unsupervised,
                )
                .with_own_gradient_test(),
            ]
        }
    }

    fn outputs(&self, options: &Table, _: &SampleShape) -> Result<Vec<Output>, TableError> {
        let num_features = widths(options)?.pop().unwrap_or_default();
        let features = Output::new("features", num_features, OutputKind::Features);
        Ok(match Objective::from_table(options)? {
            Objective::Unsupervised => vec![Output::new(SCORES[0], 1, OutputKind::Score), features],
            _ => vec![features],
        })
    }

    fn data_initializer(&self) -> Option<DataInitializer> {
        Some(|_, dataset, _| Ok(statistics::feature_ranges(dataset)))
    }

    fn warnings(
        &self,
        options: &Table,
        _: &SampleShape,
        _num_samples: u64,
        num_steps: u64,
    ) -> Result<Vec<String>, TableError> {
        let per_layer = options.value(PRETRAIN_STEPS)?;
        let total = per_layer.saturating_mul(widths(options)?.len() as u64);
        let warning = format!(
            "the job ends after {num_steps} steps, but pretraining alone takes {total}; train \
             longer, or lower model.pretrain_steps"
        );
        let mut warnings = Vec::from_iter((num_steps < total).then_some(warning));
        if options.get(keys::model::FROM).is_some() && total > 0 {
            let advice = "set model.pretrain_steps = 0 to skip this";
            warnings.push(format!(
                "the RBMs in model.from will be pretrained again; {advice}"
            ));
        }
        Ok(warnings)
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let widths = [widths(options)?, vec![samples.num_classes]].concat();
        Ok(ModelSize::new(samples).with_linears(samples.num_features(), &widths))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let features = samples.num_features();
        let widths = [vec![features], widths(options)?].concat();
        let is_classifier = Objective::from_table(options)? == Objective::Classification;
        let pretrain_steps = options.value(PRETRAIN_STEPS)?;
        let gibbs_steps = options.value(GIBBS_STEPS)?;
        let mut network = Network::new();
        network.section("rbms", [features, 1, 1], |layout| {
            let rbm = |(number, pair): (u32, &[usize])| Rbm::new(layout, number, pair[0], pair[1]);
            let stack = Stack {
                rbms: (1..).zip(widths.windows(2)).map(rbm).collect(),
                minimum: Parameter::statistic(layout, statistics::MINIMUM, [features]),
                range: Parameter::statistic(layout, statistics::RANGE, [features]),
                is_classifier,
                pretrain_steps,
                gibbs_steps,
            };
            move |samples, pass| unflatten(stack.forward(flatten(samples).value(), pass))
        });
        network.declare_activations(6 * widths.iter().sum::<usize>());
        if is_classifier {
            network.output("fc", widths[widths.len() - 1], samples.num_classes);
        }
        NetworkLearner::with_scores(network, &SCORES, options, samples, compute)
    }
}

#[derive(Debug)]
struct Stack {
    rbms: Vec<Rbm>,
    minimum: Parameter<1>,
    range: Parameter<1>,
    is_classifier: bool,
    pretrain_steps: u64,
    gibbs_steps: u32,
}

impl Stack {
    /// Returns the index of the RBM that `step` pretrains, or `None` during fine-tuning.
    fn pretrained_rbm(&self, step: u64) -> Option<usize> {
        let index = step.checked_div(self.pretrain_steps).unwrap_or(u64::MAX);
        let last = self.rbms.len() as u64 - 1;
        (index <= last || !self.is_classifier).then_some(index.min(last) as usize)
    }

    /// Returns a classifier's features, or else the error of a pass up and down the stack.
    fn forward(&self, samples: Tensor<2>, pass: &mut ForwardPass<'_>) -> Var<2> {
        let scaled = (samples - self.minimum.row(pass)) / self.range.row(pass);
        let shape = scaled.dims();
        let clamped = ops::to_host(scaled)
            .into_iter()
            .map(|value| value.clamp(0.0, 1.0));
        let input = Tensor::new(clamped.collect(), shape, &Device::Host);
        let rng = pass.training_rng();
        let pretrained = rng.and_then(|rng| self.pretrained_rbm(rng.step()));
        let mut features = Var::from(input.clone());
        for (index, rbm) in self.rbms.iter().enumerate() {
            if let Some(rng) = rng.filter(|_| pretrained == Some(index)) {
                let loss =
                    rbm.contrastive_divergence(features.value(), self.gibbs_steps, rng, pass);
                pass.surrogate_loss = Some(loss);
            }
            features = match pretrained {
                Some(_) => rbm.hidden(features.value(), pass).into(),
                None => rbm.hidden_logits(features, pass).sigmoid(),
            };
        }
        pass.outputs.extend(rng.is_none().then(|| features.value()));
        if self.is_classifier {
            return features;
        }
        let downward = self.rbms.iter().rev();
        let reconstruction =
            downward.fold(features.value(), |hidden, rbm| rbm.visible(hidden, pass));
        ops::mean_squared_errors(reconstruction.into(), input)
    }
}

#[derive(Debug)]
struct Rbm {
    weight: Parameter<2>,
    bias: Parameter<1>,
    visible_bias: Parameter<1>,
}

impl Rbm {
    fn new(layout: &mut Layout, number: u32, visible: usize, hidden: usize) -> Self {
        // Weight decay would erase an RBM while it has no gradient.
        let name = format!("rbm{number}.weight");
        Self {
            weight: Parameter::with_group(layout, name, [visible, hidden], Group::Bias),
            bias: Parameter::new(layout, format!("rbm{number}.bias"), [hidden]),
            visible_bias: Parameter::new(layout, format!("rbm{number}.visible_bias"), [visible]),
        }
    }

    fn hidden_logits(&self, visible: Var<2>, pass: &ForwardPass<'_>) -> Var<2> {
        visible.linear(self.weight.get(pass), Some(self.bias.get(pass)))
    }

    /// Returns the probabilities of the hidden units.
    fn hidden(&self, visible: Tensor<2>, pass: &ForwardPass<'_>) -> Tensor<2> {
        (visible.matmul(self.weight.value(pass)) + self.bias.row(pass)).sigmoid()
    }

    /// Returns the probabilities of the visible units.
    fn visible(&self, hidden: Tensor<2>, pass: &ForwardPass<'_>) -> Tensor<2> {
        let logits = hidden.matmul(self.weight.value(pass).transpose());
        (logits + self.visible_bias.row(pass)).sigmoid()
    }

    /// Returns a value with the same gradient as the summed free energy of `visible`.
    fn free_energy_surrogate(&self, visible: Tensor<2>, pass: &ForwardPass<'_>) -> Var<2> {
        let visible_bias = self.visible_bias.get(pass).reshape([visible.dims()[1], 1]);
        let logits = self.hidden_logits(visible.clone().into(), pass);
        let hidden_term = ops::sum(logits.clone() * logits.value().sigmoid().into());
        let visible_term = ops::sum(Var::from(visible).linear(visible_bias, None));
        (hidden_term + visible_term).mul_scalar(-1.0)
    }

    /// Returns a surrogate loss that lowers the free energy of `data`, and raises that of its
    /// reconstruction. As Hinton (2010) recommends, only the hidden units are sampled.
    fn contrastive_divergence(
        &self,
        data: Tensor<2>,
        gibbs_steps: u32,
        rng: &ShardRng,
        pass: &ForwardPass<'_>,
    ) -> Var<2> {
        let reconstruction = (0..gibbs_steps).fold(data.clone(), |visible, step| {
            let probabilities = self.hidden(visible, pass);
            let shape = probabilities.dims();
            let mut states = vec![0.0; probabilities.num_elements()];
            rng.stream(&format!("gibbs{step}")).uniform(&mut states);
            for (state, probability) in states.iter_mut().zip(ops::to_host(probabilities)) {
                *state = f32::from(*state < probability);
            }
            self.visible(Tensor::new(states, shape, &Device::Host), pass)
        });
        let [num_samples, _] = data.dims();
        let difference = self.free_energy_surrogate(data, pass)
            - self.free_energy_surrogate(reconstruction, pass);
        difference.mul_scalar(1.0 / num_samples as f64)
    }
}
