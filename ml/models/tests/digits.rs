//! The jobs of `examples/digits`, trained in one process: real data, the job files that users run,
//! and the accuracy that their opening comments promise.

mod common;

use common::training::{self, mean_loss, train};
use muster_trainer::recipe::Recipe;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/digits");

fn job(file: &str, overrides: &[&str]) -> Recipe {
    training::job(FOLDER, file, overrides)
}

/// A few epochs are enough to test the whole way from the file to the accuracy.
#[test]
fn few_epochs_lower_the_loss_and_recognise_most_digits() {
    let (reports, heldout) = train(&job("job.toml", &["train.epochs=8"]));
    // 8 * 1438 images in batches of 64.
    assert_eq!(reports.len(), 180);
    let losses: Vec<f64> = reports.chunks(45).map(mean_loss).collect();
    assert!(
        losses.windows(2).all(|pair| pair[1] < 0.9 * pair[0]),
        "{losses:?}"
    );
    assert!(heldout["accuracy"] > 0.9, "{heldout:?}");
}

/// The limits are below what any of eight runs gave: another processor has other bits, and ends
/// with some images more or less. One of the 359 is 0.3 %.
#[test]
fn cnn_reaches_the_accuracy_that_its_file_promises() {
    let (reports, heldout) = train(&job("job.toml", &[]));
    assert_eq!(reports.len(), 675);
    assert!(heldout["accuracy"] >= 0.975, "{heldout:?}");
}

#[test]
fn mlp_reaches_the_accuracy_that_its_file_promises() {
    let (reports, heldout) = train(&job("mlp.toml", &[]));
    assert_eq!(reports.len(), 675);
    assert!(heldout["accuracy"] >= 0.965, "{heldout:?}");
}

/// A resnet learns from the same images, and is evaluated with the running values that its
/// contributions carried.
#[test]
fn resnet_recognises_most_digits_by_its_running_values() {
    let text = std::fs::read_to_string(format!("{FOLDER}/job.toml")).expect("a job file");
    let model = "family = \"resnet\"\nwidth = 4\n";
    let (before, rest) = text.split_once("family = ").expect("a family");
    let (_, behind) = rest.split_once("\n\n[data]").expect("its data");
    let text = format!("{before}{model}\n[data]{behind}");
    let spec = training::job_of(FOLDER, &text, &["train.epochs=3"]);
    let (reports, heldout) = train(&spec);
    assert_eq!(reports.len(), 68);
    // Chance gives 0.1, and so would the first values of the running statistics.
    assert!(heldout["accuracy"] > 0.8, "{heldout:?}");
}
