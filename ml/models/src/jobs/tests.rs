//! Tests for parsing and resolving valid job files. Invalid files are covered in [`errors`], and
//! arbitrary input in [`properties`].
//!
//! Resolving a job file validates it and fills in defaults. The result is a `JobSpec`, whose `work`
//! field holds the training settings. `work.table` maps each key to its resolved value.

mod errors;
mod identity;
mod properties;
mod tokens;

use expect_test::expect;
use muster_trainer::job::Override;
use muster_trainer::recipe::StopSpec;

use super::*;

const GPT2_124M: &str = include_str!("../../../../examples/gpt2/gpt2-124m.toml");

/// A job file with one key per line and no comments, so that a test can replace any line.
const JOB: &str = r#"name = "digits"
[model]
family = "cnn"
channels = [16, 32]
hidden = 64
dropout = 0.1
[data]
source = "digits.csv.gz"
shape = [1, 8, 8]
num_classes = 10
scale = 16.0
holdout = 0.2
[train]
seed = 7
global_batch_size = 64
logical_shards = 8
epochs = 30
clip_norm = 1.0
evaluate_every_steps = 50
[optimizer]
kind = "adamw"
learning_rate = 0.003
weight_decay = 0.02
beta1 = 0.8
beta2 = 0.99
epsilon = 1e-7
[schedule]
kind = "cosine"
warmup_steps = 20
decay_steps = 600
final_factor = 0.1
[workers]
min = 1
max = 4
device = "cpu"
[checkpoint]
folder = "../checkpoints"
every_steps = 200
keep = 5
"#;

/// A job file that omits every key that has a default.
const MINIMAL_JOB: &str = r#"
[model]
family = "cnn"
[data]
source = "/data/digits.csv.gz"
shape = [1, 8, 8]
num_classes = 10
[train]
global_batch_size = 64
logical_shards = 8
epochs = 30
[optimizer]
kind = "adamw"
learning_rate = 0.001
"#;

fn overrides(settings: &[&str]) -> Vec<Override> {
    settings
        .iter()
        .map(|text| Override::parse(text).unwrap())
        .collect()
}

fn resolve_with(text: &str, settings: &[&str]) -> Result<JobSpec, Error> {
    let draft = JobDraft::parse(schema(), text, "job.toml", "folder", &overrides(settings))?;
    check(&draft, Path::new("/jobs/digits"), "d1be57")
}

fn resolve(text: &str) -> Result<JobSpec, Error> {
    resolve_with(text, &[])
}

/// Replaces the lists of families, optimizers and other choices in an error message with
/// placeholders, so that adding a choice does not change unrelated snapshots.
fn normalize(error_message: &str) -> String {
    let mut text = error_message.to_owned();
    for choice in schema()
        .sections
        .iter()
        .filter_map(|section| section.choice.as_ref())
    {
        let names: Vec<_> = choice.names().map(|name| format!("{name:?}")).collect();
        text = text.replace(&names.join(", "), "[all]");
    }
    let lines = text.split('\n').map(|line| {
        let owners = line.split_once(" applies only to ");
        let owners = owners.and_then(|(before, rest)| Some((before, rest.split_once(", but ")?.1)));
        match owners {
            Some((before, after)) => format!("{before} applies only to others, but {after}"),
            None => line.to_owned(),
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the value of `key` in a resolved job.
fn get<'a>(spec: &'a JobSpec, key: &str) -> &'a str {
    spec.table().get(key).unwrap_or_default()
}

/// Formats a job's resolved settings, one per line, as `key = value (effect)`. The effect is the
/// key's `Affects` variant, which says what changing the key does:
///
/// - `State`: invalidates the saved training state, so the job cannot resume.
/// - `Steps`: changes the results of future steps, but the job can resume.
/// - `StopOrReports`: changes only when the job stops or what it reports.
/// - `Nothing`: has none of these effects.
fn format_table(spec: &JobSpec) -> String {
    let lines = spec.table().iter();
    lines
        .map(|(key, entry)| format!("{key} = {} ({:?})\n", entry.text, entry.affects))
        .collect()
}

#[test]
fn overrides_replace_values_from_the_file() {
    let settings = [
        "train.seed=9",
        "name = other",
        "data.source=2024.csv",
        "train.steps=50",
        "model.channels=[4]",
    ];
    let spec = resolve_with(JOB, &settings).unwrap();
    assert_eq!(get(&spec, "train.seed"), "9");
    assert_eq!(spec.name.as_str(), "other");
    assert_eq!(get(&spec, "data.source"), "/jobs/digits/2024.csv");
    assert_eq!(spec.stop, StopSpec::Steps(50));
    assert_eq!(get(&spec, "model.channels"), "[4]");
    let spec = resolve_with(JOB, &["name=2024"]).unwrap();
    assert_eq!(spec.name.as_str(), "2024");
    // An override can supply a required key that the file omits.
    let without_rate = MINIMAL_JOB.replace("learning_rate = 0.001", "");
    assert!(resolve_with(&without_rate, &["optimizer.learning_rate=1e-3"]).is_ok());
}

#[test]
fn omitted_keys_get_defaults() {
    let spec = resolve(MINIMAL_JOB).unwrap();
    expect![[r#"
        data.digest = d1be57 (State)
        data.format = csv (Nothing)
        data.holdout = 0.2 (State)
        data.num_classes = 10 (State)
        data.objective = classification (Nothing)
        data.reading =  (Nothing)
        data.scale = 1.0 (State)
        data.shape = [1, 8, 8] (State)
        data.source = /data/digits.csv.gz (Nothing)
        model.channels = [16, 32] (State)
        model.dropout = 0.0 (State)
        model.family = cnn (State)
        model.hidden = 64 (State)
        optimizer.beta1 = 0.9 (Steps)
        optimizer.beta2 = 0.999 (Steps)
        optimizer.epsilon = 1e-8 (Steps)
        optimizer.kind = adamw (State)
        optimizer.learning_rate = 0.001 (Steps)
        optimizer.weight_decay = 0.01 (Steps)
        schedule.kind = constant (Steps)
        schedule.warmup_steps = 0 (Steps)
        train.epochs = 30 (StopOrReports)
        train.global_batch_size = 64 (State)
        train.logical_shards = 8 (State)
        train.not_finite = stop (Nothing)
        train.precision = f32 (Nothing)
        train.recompute = none (Nothing)
        train.reduction = canonical (Nothing)
        train.seed = 0 (State)
    "#]]
    .assert_eq(&format_table(&spec));
    expect![[r#"
        (
            WorkersSpec {
                min: 1,
                max: 8,
                spares: 0,
                redundancy: Full,
                partition: Unpartitioned,
                device: Cpu,
            },
            CheckpointSpec {
                folder: None,
                every: None,
                keep: 3,
                keep_every: None,
            },
        )
    "#]]
    .assert_debug_eq(&(spec.workers, spec.checkpoint));
    let other = MINIMAL_JOB.replace("cnn", "mlp").replace("adamw", "sgd");
    let spec = resolve(&other).unwrap();
    let keys = [
        "model.hidden",
        "optimizer.momentum",
        "optimizer.weight_decay",
    ];
    assert_eq!(keys.map(|key| get(&spec, key)), ["[64]", "0.0", "0.0"]);
}

#[test]
fn reference_is_a_valid_job_file_with_every_key() {
    let text = schema().reference();
    // The command line reads the number of classes from the data.
    assert!(resolve_with(&text, &["data.num_classes=10"]).is_ok());
    for path in schema().paths() {
        let name = path.rsplit('.').next().unwrap_or_default();
        assert!(text.contains(&format!("{name} = ")), "{path}");
    }
    let expected_lines = [
        "# The model architecture. One of \"autoencoder\", ",
        "# cnn: Width of the hidden",
    ];
    assert!(
        expected_lines.iter().all(|line| text.contains(line)),
        "{text}"
    );
}

#[test]
fn inline_tables_dotted_keys_and_crlf_are_equivalent() {
    let plain = JobDraft::parse(schema(), MINIMAL_JOB, "job.toml", "folder", &[]).unwrap();
    let other = "model = { family = \"cnn\" }\r\n\
        data.source = \"/data/digits.csv.gz\"\r\n\
        data.shape = [\r\n  1, # channels\r\n  8,\r\n  8,\r\n]\r\n\
        data.num_classes = 10\r\n\
        optimizer.kind = \"adamw\"\r\n\
        optimizer.learning_rate = 1e-3\r\n\
        [train]\r\n\
        global_batch_size = 64\r\n\
        logical_shards = 8\r\n\
        epochs = 30";
    assert_eq!(
        JobDraft::parse(schema(), other, "job.toml", "folder", &[]).unwrap(),
        plain
    );
    let typo = other.replace("10\r\n", "1\r\n").replace("kind", "kinds");
    expect![[r#"job.toml:9: unknown key "kinds" in [optimizer]; did you mean "kind"?"#]]
        .assert_eq(&resolve(&typo).unwrap_err().to_string());
    let typo = other.replace("num_classes = 10", "num_classes = 1");
    expect!["job.toml:8: data.num_classes is 1; expected an integer from 2 to 65536"]
        .assert_eq(&resolve(&typo).unwrap_err().to_string());
}

#[test]
fn canonical_text_is_short_and_complete() {
    let draft = JobDraft::parse(
        schema(),
        MINIMAL_JOB,
        "job.toml",
        "folder",
        &overrides(&["train.seed=3"]),
    )
    .unwrap();
    expect![[r#"
        name = "folder"

        [model]
        family = "cnn"

        [data]
        source = "/data/digits.csv.gz"
        shape = [1, 8, 8]
        num_classes = 10

        [train]
        seed = 3
        global_batch_size = 64
        logical_shards = 8
        epochs = 30

        [optimizer]
        learning_rate = 0.001
        kind = "adamw"
    "#]]
    .assert_eq(&draft.to_toml(schema()));
}

/// Every example job file is valid and specifies its data source.
#[test]
fn example_job_files_resolve() {
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
    let mut num_jobs = 0;
    for folder in std::fs::read_dir(examples).unwrap() {
        let folder = folder.unwrap().path();
        if !folder.is_dir() {
            continue;
        }
        for file in std::fs::read_dir(&folder).unwrap() {
            let file = file.unwrap().path();
            if file
                .extension()
                .is_some_and(|extension| extension == "toml")
            {
                let text = std::fs::read_to_string(&file).unwrap();
                let draft = JobDraft::parse(schema(), &text, "job.toml", "example", &[]).unwrap();
                let spec = check(&draft, &folder, "d1be57");
                let spec = spec.unwrap_or_else(|error| panic!("{}: {error}", file.display()));
                assert!(get(&spec, "data.source").starts_with('/'));
                num_jobs += 1;
            }
        }
    }
    assert!(num_jobs >= 4, "{num_jobs}");
}

#[test]
fn every_listed_choice_resolves() {
    let families = families::FAMILIES.iter().map(|family| family.name());
    let optimizers = muster_trainer::optimizers::ALL
        .iter()
        .map(|optimizer| optimizer.name);
    for (key, names) in [
        ("model.family", families.collect::<Vec<_>>()),
        ("optimizer.kind", optimizers.collect()),
        ("schedule.kind", vec!["constant", "cosine"]),
    ] {
        for name in names.into_iter().filter(|name| *name != "gpt") {
            let family = families::FAMILIES
                .iter()
                .find(|family| family.name() == name);
            let text = match family.map(|family| family.objectives()[0]) {
                Some(Objective::Unsupervised) => {
                    MINIMAL_JOB.replace("num_classes = 10", "objective = \"unsupervised\"")
                }
                _ => MINIMAL_JOB.to_owned(),
            };
            let spec = resolve_with(&text, &[&format!("{key}={name}")]).unwrap();
            assert_eq!(get(&spec, key), name);
            let recipe = Recipe::from_spec(&spec).unwrap();
            assert!(model_size(&recipe).unwrap().num_parameters > 0);
        }
    }
    for name in ["auto", "cpu", "cuda", "cuda:0", "cuda:7"] {
        let spec = resolve_with(MINIMAL_JOB, &[&format!("workers.device={name}")]).unwrap();
        assert_eq!(spec.workers.device.to_string(), name);
        // The device is not a training setting, so `work` must not change. Muster compares the
        // build and the kind of hardware separately.
        let other = resolve(MINIMAL_JOB).unwrap();
        assert_eq!(
            spec.work, other.work,
            "the device must not affect the job's training settings"
        );
    }
}

#[test]
fn objective_must_suit_the_family_the_metric_and_the_device() {
    let regression = MINIMAL_JOB.replace("num_classes = 10", "objective = \"regression\"");
    let unsupervised = regression.replace("regression", "unsupervised");
    for (text, settings, expected) in [
        (
            MINIMAL_JOB,
            &["model.family=som"][..],
            "set objective = \"unsupervised\"",
        ),
        (
            MINIMAL_JOB,
            &["train.best=r2"],
            "use one of [\"accuracy\", \"loss\"]",
        ),
        (
            &regression,
            &["train.best=accuracy"],
            "not a metric of the objective \"regression\"",
        ),
        (
            &regression,
            &["data.num_classes=3"],
            "applies only to classification",
        ),
        (
            &unsupervised,
            &["model.family=som", "workers.device=cuda"],
            "\"som\" does not run on GPUs",
        ),
    ] {
        let error = resolve_with(text, settings).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let spec = resolve_with(&unsupervised, &["model.family=som", "workers.device=auto"]).unwrap();
    assert_eq!(spec.workers.device.to_string(), "cpu");
}

#[test]
fn largest_gpt2_is_accepted_and_its_memory_estimate_covers_its_state() {
    let gpt2 = |layers: u32, heads: u32, width: u32| {
        let sizes = [("layers", layers), ("heads", heads), ("width", width)];
        let settings = sizes.map(|(key, size)| format!("model.{key}={size}"));
        resolve_with(GPT2_124M, &settings.each_ref().map(String::as_str)).unwrap()
    };
    // The published parameter count, plus 47 rows for a vocabulary padded to 50,304.
    let xl = gpt2(48, 25, 1600);
    let num_parameters = model_size(&Recipe::from_spec(&xl).unwrap())
        .unwrap()
        .num_parameters;
    assert_eq!(num_parameters, 1_557_611_200 + 47 * 1600);
    // At least the parameters, the gradients and two optimizer moments.
    assert!(estimate_rank_memory(&xl) > 16 * num_parameters);
    assert!(estimate_rank_memory(&gpt2(12, 12, 768)) < estimate_rank_memory(&xl) / 10);
}

#[test]
fn rank_memory_estimate_is_close_to_measurements() {
    // Measured peak memory of one rank with AdamW on two cores: 121, 334 and 650 MiB.
    let text = "[model]\nfamily = \"mlp\"\nhidden = [WIDTH, WIDTH]\n[data]\nsource = \"rows.csv\"\n\
                shape = [2]\nnum_classes = 3\n[train]\nglobal_batch_size = 64\nlogical_shards = 4\n\
                steps = 20\n[optimizer]\nkind = \"adamw\"\nlearning_rate = 0.001\n";
    for (width, measured_mib) in [(1000_u32, 121), (2000, 334), (3000, 650)] {
        let spec = resolve(&text.replace("WIDTH", &width.to_string())).unwrap();
        let estimate_mib = estimate_rank_memory(&spec) >> 20;
        let is_close = estimate_mib.abs_diff(measured_mib) < measured_mib / 10;
        assert!(is_close, "{estimate_mib} MiB");
    }
}

/// `data.reading` holds the parse settings that were detected for the data file, such as the
/// separator. A newer build may detect different settings for the same file. A resubmitted job
/// therefore keeps its original value, unless the data file or another `[data]` key has changed.
#[test]
fn resubmission_reuses_the_existing_jobs_data_reading() {
    let submission = |draft: String| Submission {
        draft,
        base_dir: "/jobs/digits".into(),
        data_digest: "d1be57".to_owned(),
        ..Submission::default()
    };
    let with_parse_settings = |parse_settings: &str| {
        format!("name = \"digits\"{MINIMAL_JOB}")
            .replace("shape =", &format!("reading = {parse_settings:?}\nshape ="))
    };
    let existing = resolve_job(&submission(with_parse_settings("as before")), None).unwrap();
    let resubmitted = resolve_job(
        &submission(with_parse_settings("in a new way")),
        Some(&existing),
    )
    .unwrap();
    assert_eq!(resubmitted, existing);
    let changed_settings = with_parse_settings("in a new way")
        .replace("num_classes", "standardize = true\nnum_classes");
    let other = resolve_job(&submission(changed_settings), Some(&existing)).unwrap();
    assert_eq!(get(&other, "data.reading"), "in a new way");
}
