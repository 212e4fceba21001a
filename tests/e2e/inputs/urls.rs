//! Data, models and exported files in a bucket.

use std::fs;

use muster_tests::{Cluster, LONG_DETECT, S3, Sandbox, baseline_hashes};

use super::{BINARY, DATA, IMAGE_JOB, SHORT, TUNING_JOB, failure, start_worker, text, train};
use crate::image_folders::add_images;

/// Runs a command with access to the bucket, checks its exit code, and returns its output. The
/// output must not mention the cache.
#[track_caller]
fn run(sandbox: &Sandbox, s3: &S3, arguments: &[&str], code: i32) -> String {
    let mut command = sandbox.muster();
    command.args(arguments).envs(s3.variables());
    command.env("MUSTER_CACHE", sandbox.path().join("own-cache"));
    let output = text(&command.output().unwrap(), code);
    assert!(!output.contains("own-cache"), "{output}");
    output
}

/// Starts a coordinator. Workers that are started later have access to the bucket.
fn cluster_with(s3: &S3) -> Cluster {
    let mut cluster = Cluster::new(BINARY);
    cluster.environment.extend(s3.variables());
    cluster
}

#[track_caller]
fn run_on(cluster: &Cluster, s3: &S3, arguments: &[&str]) -> String {
    let arguments = [arguments, &["--coordinator", cluster.address()]].concat();
    run(&cluster.sandbox, s3, &arguments, 0)
}

/// Copies the sandbox's table to the bucket, and returns its URL.
fn put_table(sandbox: &Sandbox, s3: &S3) -> String {
    let key = format!("tables/{DATA}");
    s3.put(&key, &fs::read(sandbox.path().join(DATA)).unwrap());
    s3.url(&key)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn job_in_a_bucket_is_trained_verified_exported_and_fine_tuned() {
    let Some(s3) = S3::enter("job_in_a_bucket_is_trained_verified_exported_and_fine_tuned") else {
        return;
    };
    let mut cluster = cluster_with(&s3);
    start_worker(&mut cluster, "a", 2);
    let muster = |arguments: &[&str]| run_on(&cluster, &s3, arguments);
    let data = put_table(&cluster.sandbox, &s3);
    let source = format!("--set=data.source={data}");
    let folder = format!("--set=checkpoint.folder={}", s3.url("runs"));
    let output = muster(&["submit", "small.toml", "--set", SHORT, &source, &folder]);
    assert!(!output.contains("sent data"), "{output}");
    assert_eq!(
        cluster.hashes("digits"),
        baseline_hashes(BINARY, "small.toml", &[SHORT])
    );
    assert!(muster(&["ledger", "digits", "--verify"]).contains("verified up to step"));
    // The model records the URL of its validation set.
    assert!(muster(&["evaluate", "digits"]).contains("accuracy"));

    let model = s3.url("models/m.safetensors");
    assert!(muster(&["export", "digits", &model]).contains(&format!("wrote {model}")));
    muster(&["export", "digits", "m.safetensors"]);
    let exported = fs::read(cluster.sandbox.path().join("m.safetensors")).unwrap();
    assert!(s3.get("models/m.safetensors") == exported);
    assert!(!String::from_utf8_lossy(&exported).contains("s3://"));

    let key = s3
        .keys()
        .into_iter()
        .find(|key| key.contains("-params-"))
        .unwrap();
    let checkpoints = s3.url(key.rsplit_once('/').unwrap().0);
    // The summary on stderr names the model.
    let predict = |model: &str, data: &str| muster(&["predict", model, data]).replace(model, "");
    let expected = predict("m.safetensors", DATA);
    assert!(predict(&model, &data) == expected && predict(&checkpoints, &data) == expected);

    fs::write(cluster.sandbox.path().join("tuned.toml"), TUNING_JOB).unwrap();
    let reference = Sandbox::new(BINARY);
    fs::write(reference.path().join("tuned.toml"), TUNING_JOB).unwrap();
    fs::write(reference.path().join("m.safetensors"), exported).unwrap();
    let expected = train(&reference, "tuned.toml", &["model.from=m.safetensors"]);
    for (name, from) in [("of-file", model.as_str()), ("of-job", "digits")] {
        let settings = [
            format!("--set=name={name}"),
            format!("--set=model.from={from}"),
        ];
        muster(&["submit", "tuned.toml", &settings[0], &settings[1]]);
        assert_eq!(cluster.hashes(name), expected);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn local_run_with_a_partitioned_model_in_a_bucket_is_found_by_name() {
    let test = "local_run_with_a_partitioned_model_in_a_bucket_is_found_by_name";
    let Some(s3) = S3::enter(test) else { return };
    let sandbox = Sandbox::new(BINARY);
    let muster = |line: &str| run(&sandbox, &s3, &line.split(' ').collect::<Vec<_>>(), 0);
    let train = format!("train small.toml {LONG_DETECT} --nproc=2 --set={SHORT}");
    muster(&format!("{train} --set=name=plain"));
    let folder = s3.url("runs");
    muster(&format!(
        "{train} --set=workers.partition=stages --set=checkpoint.folder={folder}"
    ));
    let predict =
        |job: &str| muster(&format!("predict {job} {DATA} --probabilities")).replace(job, "");
    assert!(predict("digits") == predict("plain"));
}

#[test]
fn prefix_in_a_bucket_is_an_image_folder() {
    let Some(s3) = S3::enter("prefix_in_a_bucket_is_an_image_folder") else {
        return;
    };
    let reference = Sandbox::new(BINARY);
    for class in fs::read_dir(add_images(&reference)).unwrap() {
        for image in fs::read_dir(class.unwrap().path()).unwrap() {
            let path = image.unwrap().path();
            let key = path.strip_prefix(reference.path()).unwrap();
            s3.put(key.to_str().unwrap(), &fs::read(&path).unwrap());
        }
    }
    s3.put("pictures-old/gray/other.png", b"not part of the folder");
    let mut cluster = cluster_with(&s3);
    start_worker(&mut cluster, "a", 1);
    for sandbox in [&reference, &cluster.sandbox] {
        fs::write(sandbox.path().join("images.toml"), IMAGE_JOB).unwrap();
    }
    let source = format!("--set=data.source={}", s3.url("pictures"));
    run_on(&cluster, &s3, &["submit", "images.toml", &source]);
    assert_eq!(
        cluster.hashes("images"),
        train(&reference, "images.toml", &[])
    );
    let predictions = run_on(&cluster, &s3, &["predict", "images", &s3.url("pictures/")]);
    assert!(predictions.contains("gray/gray.jpg"), "{predictions}");
}

#[test]
fn commands_name_the_url_of_a_good_or_bad_object() {
    let Some(s3) = S3::enter("commands_name_the_url_of_a_good_or_bad_object") else {
        return;
    };
    let sandbox = Sandbox::new(BINARY);
    let expect = |arguments: &[&str], code, part: &str| {
        let output = run(&sandbox, &s3, arguments, code);
        assert!(output.contains(part), "expected {part:?} in {output}");
    };
    let data = put_table(&sandbox, &s3);
    let source = format!("source = \"{data}\"");
    expect(&["data", &data], 0, &source);
    expect(&["init", &data, "-o", "./new.toml"], 0, "wrote ./new.toml");
    let job = fs::read_to_string(sandbox.path().join("new.toml")).unwrap();
    assert!(job.contains(&source) && !job.contains("own-cache"), "{job}");

    let missing = s3.url("tables/digits");
    let set_source = format!("--set=data.source={missing}");
    expect(
        &["train", "small.toml", &set_source],
        2,
        &format!("{missing}: no such object"),
    );
    expect(
        &["sample", &missing],
        2,
        &format!("{missing}: no model file"),
    );
    expect(
        &["sample", &data],
        2,
        &format!("{data}: not a safetensors file"),
    );
    expect(&["export", "digits", &data], 2, &format!("{data} exists"));
    expect(&["data", "ftp://host/a.csv"], 2, "unknown URL scheme");
    // The cached copy of the earlier version is not used.
    s3.put(&format!("tables/{DATA}"), b"");
    expect(&["data", &data], 2, &data);
}

#[test]
fn worker_refuses_an_object_that_changed_after_submission() {
    let Some(s3) = S3::enter("worker_refuses_an_object_that_changed_after_submission") else {
        return;
    };
    let mut cluster = cluster_with(&s3);
    let data = put_table(&cluster.sandbox, &s3);
    run_on(
        &cluster,
        &s3,
        &["submit", "small.toml", &format!("--set=data.source={data}")],
    );
    s3.put(&format!("tables/{DATA}"), b"1,2,0\n");
    start_worker(&mut cluster, "a", 1);
    let reason = failure(&cluster, "digits");
    assert!(reason.contains(&format!("{data} has BLAKE3")), "{reason}");
}
