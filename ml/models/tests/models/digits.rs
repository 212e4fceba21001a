//! Trains the jobs in `examples/digits` in one process, with the real data and job files, and
//! checks the accuracy stated in each file's header comment.

use muster_trainer::recipe::Recipe;

use crate::common::training::{self, mean_loss, train};

const EXAMPLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/digits");

fn job(file: &str, overrides: &[&str]) -> Recipe {
    training::job(EXAMPLE_DIR, file, overrides)
}

/// A few epochs are enough to test the full path from job file to accuracy.
#[test]
fn few_epochs_lower_the_loss_and_recognise_most_digits() {
    let (reports, validation) = train(&job("job.toml", &["train.epochs=8"]));
    // 8 * 1438 images in batches of 64.
    assert_eq!(reports.len(), 180);
    let losses: Vec<f64> = reports.chunks(45).map(mean_loss).collect();
    assert!(
        losses.windows(2).all(|pair| pair[1] < 0.9 * pair[0]),
        "{losses:?}"
    );
    assert!(validation["accuracy"] > 0.9, "{validation:?}");
}

/// The thresholds are lower than the accuracies measured in eight runs, because rounding differs
/// between CPUs and can change a few predictions. Each of the 359 validation images is worth 0.3%.
#[test]
fn cnn_reaches_its_documented_accuracy() {
    let (reports, validation) = train(&job("job.toml", &[]));
    assert_eq!(reports.len(), 675);
    assert!(validation["accuracy"] >= 0.975, "{validation:?}");
}

#[test]
fn mlp_reaches_its_documented_accuracy() {
    let (reports, validation) = train(&job("mlp.toml", &[]));
    assert_eq!(reports.len(), 675);
    assert!(validation["accuracy"] >= 0.965, "{validation:?}");
}

/// Trains a ResNet on the same images, and evaluates it with the batch norm statistics collected
/// during training.
#[test]
fn resnet_recognises_most_digits_with_its_running_statistics() {
    let text = std::fs::read_to_string(format!("{EXAMPLE_DIR}/job.toml")).expect("a job file");
    let model = "family = \"resnet\"\nwidth = 4\n";
    let (before, rest) = text.split_once("family = ").expect("a family");
    let (_, after) = rest.split_once("\n\n[data]").expect("a [data] section");
    let text = format!("{before}{model}\n[data]{after}");
    let spec = training::parse_job(EXAMPLE_DIR, &text, &["train.epochs=3"]);
    let (reports, validation) = train(&spec);
    assert_eq!(reports.len(), 68);
    // Random guessing gives 0.1, and so would running statistics left at their initial values.
    assert!(validation["accuracy"] > 0.8, "{validation:?}");
}
