//! Deterministic batches, models and helpers shared by this crate's tests.

pub(crate) mod reference;
pub(crate) mod training;

use muster_models::{
    ComputeOptions, FAMILIES, Family, SampleShape, TestCase, build_model, options,
};
use muster_trainer::job::Table;
use muster_trainer::rng::ParamRng;
use muster_trainer::{Batch, Inputs, Learner};

pub(crate) fn cnn(channels: &[u32], hidden: u32, dropout: f64) -> Table {
    let channels = format!("channels={channels:?}");
    let hidden = format!("hidden={hidden}");
    let dropout = format!("dropout={dropout}");
    options("cnn", &[&channels, &hidden, &dropout]).expect("valid options")
}

pub(crate) fn mlp(hidden: &[u32], dropout: f64) -> Table {
    let hidden = format!("hidden={hidden:?}");
    let dropout = format!("dropout={dropout}");
    options("mlp", &[&hidden, &dropout]).expect("valid options")
}

pub(crate) fn resnet(width: u32) -> Table {
    options("resnet", &[&format!("width={width}")]).expect("valid options")
}

/// Builds a model on the host, as the `Learner` that computes its loss and gradients.
pub(crate) fn learner(model: &Table, shape: &[u32], num_classes: u32) -> Box<dyn Learner> {
    let compute = ComputeOptions::on(muster_tensor::Device::Host);
    build_model(model, &samples(shape, num_classes), &compute).expect("a valid model")
}

pub(crate) fn samples(shape: &[u32], num_classes: u32) -> SampleShape {
    SampleShape {
        shape: shape.iter().map(|&size| size as usize).collect(),
        num_classes: num_classes as usize,
    }
}

/// Returns the error message for a model whose options or sample shape are invalid.
pub(crate) fn build_error(family: &str, settings: &[&str], shape: &[u32]) -> String {
    let model = match options(family, settings) {
        Ok(model) => model,
        Err(error) => return error.to_string(),
    };
    let compute = ComputeOptions::on(muster_tensor::Device::Host);
    let result = build_model(&model, &samples(shape, 10), &compute);
    result.err().expect("the model is rejected").to_string()
}

/// Generates samples with normally distributed features and labels that cycle through the classes.
pub(crate) fn batch(name: &str, samples: usize, shape: &[usize], num_classes: u32) -> Batch {
    let mut features = vec![0.0; samples * shape.iter().product::<usize>()];
    ParamRng::new(11, name).normal(&mut features);
    let labels = (0..num_classes).cycle().take(samples).collect();
    Batch {
        shape: shape.to_vec(),
        inputs: Inputs::Features(features),
        labels,
    }
}

/// Returns the options for a GPT with sizes `[layers, heads, width, context]`.
pub(crate) fn gpt(sizes: [u32; 4], dropout: f64) -> Table {
    let keys = ["layers", "heads", "width", "context"].into_iter();
    let sizes = keys.zip(sizes).map(|(key, size)| format!("{key}={size}"));
    let settings: Vec<_> = sizes.chain([format!("dropout={dropout}")]).collect();
    let settings: Vec<_> = settings.iter().map(String::as_str).collect();
    options("gpt", &settings).expect("valid options")
}

/// Generates windows of random tokens, labelled with the next token. Low token IDs are more
/// frequent, as in real text.
pub(crate) fn windows(name: &str, samples: usize, context: usize, vocabulary: u32) -> Batch {
    let mut uniform_values = vec![0.0; samples * context + 1];
    ParamRng::new(12, name).uniform(&mut uniform_values);
    let token = |value: &f32| (value * value * vocabulary as f32) as u32;
    let tokens: Vec<u32> = uniform_values.iter().map(token).collect();
    Batch {
        shape: vec![context],
        inputs: Inputs::Tokens(tokens[..samples * context].to_vec()),
        labels: tokens[1..].to_vec(),
    }
}

/// Hashes the bit patterns of `values`.
pub(crate) fn hash(values: &[f32]) -> String {
    blake3::hash(bytemuck::cast_slice::<f32, u8>(values)).to_hex()[..16].to_owned()
}

/// A family's test case, ready to run on the host.
pub(crate) struct BuiltCase {
    pub(crate) family: &'static dyn Family,
    pub(crate) case: TestCase,
    pub(crate) options: Table,
    pub(crate) samples: SampleShape,
    pub(crate) batch: Batch,
    pub(crate) learner: Box<dyn Learner>,
}

pub(crate) fn build_case(family: &'static dyn Family, case: TestCase) -> BuiltCase {
    let options =
        case.with_objective(options(family.name(), case.settings).expect("valid options"));
    let (samples, batch) = case.samples(family.takes());
    let compute = ComputeOptions::on(muster_tensor::Device::Host);
    let learner = build_model(&options, &samples, &compute).expect("a valid model");
    BuiltCase {
        family,
        case,
        options,
        samples,
        batch,
        learner,
    }
}

/// Returns the test cases of all families.
pub(crate) fn all_cases() -> impl Iterator<Item = BuiltCase> {
    FAMILIES.iter().flat_map(|&family| {
        assert!(
            !family.test_cases().is_empty(),
            "{} has no test case",
            family.name()
        );
        family
            .test_cases()
            .iter()
            .map(move |case| build_case(family, *case))
    })
}
