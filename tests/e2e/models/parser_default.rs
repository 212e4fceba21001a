//! Job files without `data.parser_version`. A new job gets the current parser, and a job of an
//! earlier default resumes with its own samples.

use super::*;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

const JOB: &str = r#"model = { family = "mlp", hidden = [4] }
data = { source = "rows.csv" }
train = { global_batch_size = 8, logical_shards = 1, steps = 8 }
optimizer = { kind = "sgd", learning_rate = 0.01 }
"#;

/// The default of earlier releases for a classifier.
const EARLIER: &str = "data.parser_version=1";
const NOTE: &str = "keeps the data settings that it started with, from parser version 1";

/// Writes the job, and its table with this header.
fn write_project(sandbox: &Sandbox, header: &str) {
    let rows = (0..30).map(|row| format!("{}.5,{},{}\n", row % 7, row % 4, ["a", "b"][row % 2]));
    write(
        sandbox,
        "rows.csv",
        format!("{header}\n{}", rows.collect::<String>()),
    );
    write(sandbox, "job.toml", JOB);
}

/// Returns a project whose table has a header that parser version 1 reads as a sample.
fn project() -> Sandbox {
    let sandbox = Sandbox::new(BINARY);
    write_project(&sandbox, "2019,2020,label");
    sandbox
}

fn undisturbed_hashes() -> [String; 3] {
    train(&project(), "job.toml", 1, EARLIER).hashes()
}

#[test]
fn totals_and_headers_of_years_are_not_trained_on() {
    let sandbox = project();
    let with_years = train(&sandbox, "job.toml", 1, "name=years");
    write_project(&sandbox, "x,y,label");
    let clean = train(&sandbox, "job.toml", 1, "name=clean");
    assert_eq!(with_years.hashes(), clean.hashes());

    let rows = (0..30).map(|row| format!("{},{}.5,{}.25\n", ["a", "b"][row % 2], row % 7, row % 9));
    let table = format!("shop,size,price\n{}", rows.collect::<String>());
    write(&sandbox, "rows.csv", &table);
    let clean = train(&sandbox, "job.toml", 1, "name=prices");
    write(&sandbox, "rows.csv", table + "Total,100,118.5\n");
    let with_totals = train(&sandbox, "job.toml", 1, "name=totals");
    assert_eq!(with_totals.hashes(), clean.hashes());
}

#[test]
fn local_run_keeps_its_samples_until_it_starts_over() {
    let expected = undisturbed_hashes();
    let sandbox = project();
    train(&sandbox, "job.toml", 1, &format!("{EARLIER} train.steps=4"));
    let resumed = train(&sandbox, "job.toml", 1, "");
    assert_eq!(resumed.steps(), [5, 6, 7, 8]);
    assert_eq!(resumed.hashes(), expected);
    assert!(resumed.stderr.contains(NOTE), "{}", resumed.stderr);

    let fresh = job(&sandbox, "job.toml", 1, "").arg("--fresh");
    let fresh = fresh.start().finish();
    fresh.assert_completed(&sandbox, "--fresh");
    assert!(fresh.stderr.contains("30 rows"), "{}", fresh.stderr);
    assert_ne!(fresh.hashes(), expected);
}

#[test]
fn checkpoints_alone_keep_their_samples() {
    let sandbox = project();
    let folder = "name=a checkpoint.folder=saved";
    train(
        &sandbox,
        "job.toml",
        1,
        &format!("{folder} {EARLIER} train.steps=4"),
    );
    fs::remove_dir_all(sandbox.state_dir()).unwrap();
    let resumed = train(&sandbox, "job.toml", 1, folder);
    assert_eq!(resumed.steps(), [5, 6, 7, 8]);
    assert_eq!(resumed.hashes(), undisturbed_hashes());
    assert!(resumed.stderr.contains(NOTE), "{}", resumed.stderr);

    // Another seed cannot resume from them, so it is a new job.
    fs::remove_dir_all(sandbox.state_dir()).unwrap();
    let other = train(&sandbox, "job.toml", 1, &format!("{folder} train.seed=9"));
    assert!(other.stderr.contains("30 rows"), "{}", other.stderr);
}

#[test]
fn jobs_and_arrays_of_a_cluster_keep_their_samples() {
    let expected = undisturbed_hashes();
    let mut cluster = Cluster::new(BINARY);
    write_project(&cluster.sandbox, "2019,2020,label");
    cluster.start_worker("a", 1);
    let submit = |options: &str| {
        let arguments = ["submit", "job.toml", "--json"].into_iter();
        let output = cluster.run(&Vec::from_iter(arguments.chain(options.split_whitespace())));
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{stderr}");
        let reply: Value = serde_json::from_slice(&output.stdout).unwrap();
        (cluster.hashes(reply["job"].as_str().unwrap()), stderr)
    };
    for options in ["", "--set name=several --array 3"] {
        submit(&format!("{options} --set {EARLIER} --set train.steps=4"));
        let (hashes, stderr) = submit(options);
        assert_eq!(hashes, expected);
        assert!(stderr.contains(NOTE), "{stderr}");
    }
    let (hashes, stderr) = submit("--set name=new");
    assert!(stderr.contains("30 rows"), "{stderr}");
    assert_ne!(hashes, expected);
}
