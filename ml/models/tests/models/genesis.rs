//! Trains the job in `examples/gpt2` on real text (the Book of Genesis) in one process, and checks
//! the losses reported in examples/gpt2/README.md.

use crate::common::training::{evaluate, job, mean_loss, step, train, trainer};

const EXAMPLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/gpt2");

/// Byte frequencies alone give a loss of 2.99, so a much lower loss shows that the model uses
/// context.
#[test]
fn few_steps_beat_the_unigram_loss() {
    let (reports, validation) = train(&job(EXAMPLE_DIR, "job.toml", &["train.steps=60"]));
    let losses: Vec<f64> = reports.chunks(20).map(mean_loss).collect();
    assert!(
        losses.windows(2).all(|pair| pair[1] < 0.95 * pair[0]),
        "{losses:?}"
    );
    assert!(validation["loss"] < 2.7, "{validation:?}");
}

/// Prints the loss curve for examples/gpt2/README.md. Takes minutes.
#[test]
#[ignore = "takes minutes: all 600 steps of the example"]
fn full_job_reaches_the_documented_loss() {
    let spec = job(EXAMPLE_DIR, "job.toml", &[]);
    let mut trainer = trainer(&spec);
    for step_number in 1..=trainer.total_steps() {
        let report = step(&mut trainer, spec.train.logical_shards);
        if step_number == 1 || step_number % 100 == 0 {
            let loss = report.means["loss"];
            let validation = evaluate(&mut trainer);
            println!("step {step_number}: loss {loss:.3}, validation {validation:?}");
        }
    }
    let loss = evaluate(&mut trainer)["loss"];
    // examples/gpt2/README.md reports 1.567.
    assert!(loss < 1.57, "{loss}");
}
