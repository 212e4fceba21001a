//! Single-process training for tests. Each step's global batch is split into fixed slices, called
//! shards. Their gradients are summed in the same fixed tree order as on a cluster, so the results
//! match those of any cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use muster_models::{check, schema};
use muster_trainer::job::draft::resolve_path;
use muster_trainer::job::{JobDraft, Override};
use muster_trainer::recipe::Recipe;
use muster_trainer::tree::{self, IndexRange};
use muster_trainer::{Dataset, Metrics, ShardId, StepReport, Trainer};

/// Loads an example job file and applies `overrides`.
pub(crate) fn job(folder: &str, file: &str, overrides: &[&str]) -> Recipe {
    let text = fs::read_to_string(Path::new(folder).join(file)).expect("a job file");
    parse_job(folder, &text, overrides)
}

/// Parses a job from `text` and applies `overrides`. Relative paths are resolved against `folder`.
pub(crate) fn parse_job(folder: &str, text: &str, overrides: &[&str]) -> Recipe {
    let folder = Path::new(folder);
    let overrides: Result<Vec<_>, _> = overrides.iter().map(|text| Override::parse(text)).collect();
    let draft = JobDraft::parse(
        schema(),
        text,
        "job.toml",
        "example",
        &overrides.expect("overrides"),
    );
    let draft = draft.unwrap_or_else(|error| panic!("{error}"));
    let source = resolve_path(folder, draft.text("data.source").expect("a source"));
    let digest = Dataset::digest_file(&source).expect("readable data");
    let spec = check(&draft, folder, &digest).unwrap_or_else(|error| panic!("{error}"));
    Recipe::from_spec(&spec).expect("a complete job table")
}

pub(crate) fn trainer(spec: &Recipe) -> Trainer {
    let dataset = Dataset::load(&spec.data).expect("valid data");
    let learner = muster_models::build(spec, muster_trainer::Device::Cpu).expect("a valid model");
    Trainer::new(spec, learner, dataset).expect("the model and data match the job")
}

/// Trains to completion. Returns the report of every step and the mean validation metrics.
pub(crate) fn train(spec: &Recipe) -> (Vec<StepReport>, BTreeMap<String, f64>) {
    let mut trainer = trainer(spec);
    let reports = (0..trainer.total_steps()).map(|_| step(&mut trainer, spec.train.logical_shards));
    let reports = reports.collect();
    (reports, evaluate(&mut trainer))
}

/// Returns the mean metrics over the validation set.
pub(crate) fn evaluate(trainer: &mut Trainer) -> BTreeMap<String, f64> {
    let mut validation = Metrics::default();
    for chunk in 0..trainer.num_eval_chunks() {
        validation.add(&trainer.evaluate_chunk(chunk).expect("a chunk"));
    }
    validation.means()
}

pub(crate) fn step(trainer: &mut Trainer, num_shards: u32) -> StepReport {
    let mut metadata = Vec::new();
    let mut shard_gradient = |node: IndexRange| {
        (node.num_shards() == 1).then(|| {
            let mut out = vec![0.0; trainer.num_elements()].into();
            let shard_metadata = trainer.contribute(ShardId(node.start), &mut out);
            metadata.push(shard_metadata.expect("valid samples"));
            out.host().expect("the vector is on the host").into_owned()
        })
    };
    let mut add = |mut left: Vec<f32>, right: Vec<f32>| {
        left.iter_mut()
            .zip(&right)
            .for_each(|(left, right)| *left += right);
        left
    };
    let sum = tree::fold(
        IndexRange::new(0, num_shards),
        &mut shard_gradient,
        &mut add,
    )
    .expect("every shard is present");
    trainer.apply(&sum, &metadata).expect("a finite step")
}

pub(crate) fn mean_loss(reports: &[StepReport]) -> f64 {
    reports
        .iter()
        .map(|report| report.means["loss"])
        .sum::<f64>()
        / reports.len() as f64
}
