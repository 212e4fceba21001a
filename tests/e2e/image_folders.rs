//! Folders of images: `init`, training with data augmentation, and prediction.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::{Path, PathBuf};

use muster_tests::Sandbox;

const CLASSES: [(&str, [&str; 3]); 2] = [
    ("color", ["alpha.png", "baseline.jpg", "rotated.jpg"]),
    ("gray", ["16-bit.png", "gray.jpg", "gray-alpha.png"]),
];

/// Creates a sandbox with the image folder `pictures`.
fn sandbox_with_images() -> Sandbox {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    add_images(&sandbox);
    sandbox
}

/// Creates the image folder `pictures`, and returns its path.
pub(crate) fn add_images(sandbox: &Sandbox) -> PathBuf {
    let files =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../ml/data/src/formats/images/tests/files");
    for (class, names) in CLASSES {
        let folder = sandbox.path().join("pictures").join(class);
        fs::create_dir_all(&folder).unwrap();
        for name in names {
            fs::copy(files.join(name), folder.join(name)).unwrap();
        }
    }
    sandbox.path().join("pictures")
}

/// Runs a command that must succeed, and returns its output.
fn run(sandbox: &Sandbox, arguments: &[&str]) -> String {
    let output = sandbox.muster().args(arguments).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn generated_job_trains_and_predicts_by_file_name() {
    let sandbox = sandbox_with_images();
    run(&sandbox, &["init", "pictures"]);
    let train = sandbox.train("pictures.toml").workers(1);
    let outcome = train.set("train.epochs=2").start().finish();
    assert!(outcome.status.success(), "{}", outcome.stderr);
    let predictions = run(&sandbox, &["predict", "pictures", "pictures"]);
    assert!(predictions.contains("gray/gray.jpg"), "{predictions}");
    run(&sandbox, &["evaluate", "pictures", "pictures"]);
}

#[test]
fn augmentation_changes_results_identically_for_any_number_of_ranks() {
    let hashes = |num_workers, augmentation: &str| {
        let sandbox = sandbox_with_images();
        let job = format!(
            "model.family = \"cnn\"\ntrain = {{ global_batch_size = 4, logical_shards = 2, steps = \
             4 }}\n[data]\nsource = \"pictures\"\n{augmentation}"
        );
        fs::write(sandbox.path().join("own.toml"), job).unwrap();
        let outcome = sandbox
            .train("own.toml")
            .workers(num_workers)
            .start()
            .finish();
        assert!(outcome.status.success(), "{}", outcome.stderr);
        outcome.hashes()
    };
    let augmented = hashes(1, "flip = true\ncrop = 2");
    assert_eq!(hashes(2, "flip = true\ncrop = 2"), augmented);
    assert_ne!(hashes(1, "")[0], augmented[0]);
}
