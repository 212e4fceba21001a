//! Fine-tuning: jobs that start from a saved model.

use super::{
    assert_rejected, run, run_json, run_ok, tensors, train, trees_sandbox, write, write_trees,
};

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn job_starts_from_job_or_file_and_frozen_layers_are_unchanged() {
    let sandbox = trees_sandbox();
    train(
        &sandbox,
        "trees.toml",
        1,
        "model.hidden=[16,16] train.steps=60 optimizer.learning_rate=0.02",
    );
    run_ok(&sandbox, "export trees theirs.safetensors --pytorch");
    write(
        &sandbox,
        "more.toml",
        "model.from = 'trees'\ndata.source = 'trees.csv'\ntrain.steps = 5\n",
    );
    let unpartitioned = train(&sandbox, "more.toml", 1, "name=a model.freeze=fc1");
    let pipelined = train(
        &sandbox,
        "more.toml",
        3,
        "name=b model.freeze=fc1 model.from=theirs.safetensors workers.partition=stages",
    );
    assert_eq!(unpartitioned.hashes(), pipelined.hashes());
    assert!(run_json(&sandbox, "evaluate a")[0]["accuracy"].as_f64() > Some(0.75));
    assert!(tensors(&sandbox, "a", "fc2") != tensors(&sandbox, "trees", "fc2"));
    for kind in ["adam", "adamw", "lion", "rmsprop", "sgd"] {
        train(
            &sandbox,
            "more.toml",
            1,
            &format!(
                "name={kind} optimizer.kind={kind} optimizer.weight_decay=0.1 model.freeze=fc1"
            ),
        );
        assert!(
            tensors(&sandbox, kind, "fc1") == tensors(&sandbox, "trees", "fc1"),
            "{kind}"
        );
    }

    for classes in [&["yew", "ash"][..], &["yew", "ash", "box"]] {
        write_trees(&sandbox, "other.csv", classes);
        let line = "train more.toml --nproc 1 --fresh --set name=c --set data.source=other.csv --set model.freeze=fc2";
        assert!(run(&sandbox, line, 0)[1].contains("the last layer is reinitialized"));
        assert!(tensors(&sandbox, "c", "fc2") == tensors(&sandbox, "trees", "fc2"));
    }

    for (settings, expected) in [
        ("model.family=lstm", "belongs to the model family \"mlp\""),
        (
            "model.hidden=[8,16]",
            "fc1.weight has shape [3, 16], expected [3, 8]",
        ),
        ("model.freeze=fc", "which is not a layer"),
        ("model.freeze=fc1,fc2,fc3", "all layers"),
        (
            "model.freeze=fc3 --set data.source=other.csv",
            "would stay random",
        ),
        ("model.rename=9=fc3", "a layer that does not exist"),
        ("name=trees", "from itself"),
        (
            "name=a --set model.freeze=fc1 --set model.from=sgd",
            "model.from",
        ),
    ] {
        assert_rejected(
            &sandbox,
            &format!("train more.toml --set {settings}"),
            expected,
        );
    }
}
