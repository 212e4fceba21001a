//! What a job file may say and how it is understood. What is refused is in [`refusals`], what
//! holds for any text in [`properties`].

mod identity;
mod properties;
mod refusals;
mod tokens;

use expect_test::expect;
use muster_trainer::job::Override;
use muster_trainer::recipe::StopSpec;

use super::*;

const GPT2_124M: &str = include_str!("../../../../examples/gpt2/gpt2-124m.toml");

/// One key a line and no comments, so that a test can replace any of them.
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

/// Without anything that has a default.
const SMALLEST: &str = r#"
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

fn overrides(texts: &[&str]) -> Vec<Override> {
    texts
        .iter()
        .map(|text| Override::parse(text).unwrap())
        .collect()
}

fn understand_with(text: &str, set: &[&str]) -> Result<JobSpec, Error> {
    let draft = JobDraft::parse(schema(), text, "job.toml", "folder", &overrides(set))?;
    check(&draft, Path::new("/jobs/digits"), "d1be57")
}

fn understand(text: &str) -> Result<JobSpec, Error> {
    understand_with(text, &[])
}

/// A refusal without the names that the lists of families, optimizers and others give it, so that an entry in a
/// list changes no other text.
fn general(refusal: &str) -> String {
    let mut general = refusal.to_owned();
    for choice in schema()
        .sections
        .iter()
        .filter_map(|section| section.choice.as_ref())
    {
        let names: Vec<_> = choice.names().map(|name| format!("{name:?}")).collect();
        general = general.replace(&names.join(", "), "[all]");
    }
    let lines = general.split('\n').map(|line| {
        let owners = line.split_once(" belongs to ");
        let owners = owners.and_then(|(before, rest)| Some((before, rest.split_once(", and ")?.1)));
        match owners {
            Some((before, behind)) => format!("{before} belongs to others, and {behind}"),
            None => line.to_owned(),
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// The value of a key of a job that is understood.
fn get<'a>(spec: &'a JobSpec, key: &str) -> &'a str {
    spec.work.table.get(key).unwrap_or_default()
}

/// The table of a job, a line a key, with what each decides.
fn lines(spec: &JobSpec) -> String {
    let lines = spec.work.table.iter();
    lines
        .map(|(key, entry)| format!("{key} = {} ({:?})\n", entry.text, entry.decides))
        .collect()
}

#[test]
fn overrides_replace_what_the_file_says() {
    let set = [
        "train.seed=9",
        "name = other",
        "data.source=2024.csv",
        "train.steps=50",
        "model.channels=[4]",
    ];
    let spec = understand_with(JOB, &set).unwrap();
    assert_eq!(get(&spec, "train.seed"), "9");
    assert_eq!(spec.name.as_str(), "other");
    assert_eq!(get(&spec, "data.source"), "/jobs/digits/2024.csv");
    assert_eq!(spec.stop, StopSpec::Steps(50));
    assert_eq!(get(&spec, "model.channels"), "[4]");
    let spec = understand_with(JOB, &["name=2024"]).unwrap();
    assert_eq!(spec.name.as_str(), "2024");
    // A file may leave to the command line what it does not say.
    let without_rate = SMALLEST.replace("learning_rate = 0.001", "");
    assert!(understand_with(&without_rate, &["optimizer.learning_rate=1e-3"]).is_ok());
}

#[test]
fn what_is_left_out_has_a_default() {
    let spec = understand(SMALLEST).unwrap();
    expect![[r#"
        data.digest = d1be57 (State)
        data.format = csv (Nothing)
        data.holdout = 0.2 (State)
        data.num_classes = 10 (State)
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
        train.epochs = 30 (Course)
        train.global_batch_size = 64 (State)
        train.logical_shards = 8 (State)
        train.not_finite = stop (Nothing)
        train.precision = f32 (Nothing)
        train.recompute = none (Nothing)
        train.reduction = canonical (Nothing)
        train.seed = 0 (State)
    "#]]
    .assert_eq(&lines(&spec));
    expect![[r#"
        (
            WorkersSpec {
                min: 1,
                max: 8,
                spares: 0,
                redundancy: Full,
                partition: Whole,
                device: Cpu,
            },
            CheckpointSpec {
                folder: None,
                every_steps: 100,
                keep: 3,
            },
        )
    "#]]
    .assert_debug_eq(&(spec.workers, spec.checkpoint));
    let other = SMALLEST.replace("cnn", "mlp").replace("adamw", "sgd");
    let spec = understand(&other).unwrap();
    let keys = [
        "model.hidden",
        "optimizer.momentum",
        "optimizer.weight_decay",
    ];
    assert_eq!(keys.map(|key| get(&spec, key)), ["[64]", "0.0", "0.0"]);
}

#[test]
fn the_reference_is_a_job_file_and_names_every_key_once() {
    let text = schema().reference();
    assert!(understand(&text).is_ok());
    for path in schema().paths() {
        let name = path.rsplit('.').next().unwrap_or_default();
        assert!(text.contains(&format!("{name} = ")), "{path}");
    }
    let told = [
        "# What is trained. One of \"cnn\", ",
        "# cnn: The width of the hidden",
    ];
    assert!(told.iter().all(|line| text.contains(line)), "{text}");
}

#[test]
fn inline_tables_dotted_keys_and_windows_line_ends_say_the_same() {
    let plain = JobDraft::parse(schema(), SMALLEST, "job.toml", "folder", &[]).unwrap();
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
    let slip = other.replace("10\r\n", "1\r\n").replace("kind", "kinds");
    expect![[r#"job.toml:9: unknown key "kinds" in [optimizer]; did you mean "kind"?"#]]
        .assert_eq(&understand(&slip).unwrap_err().to_string());
    let slip = other.replace("num_classes = 10", "num_classes = 1");
    expect!["job.toml:8: data.num_classes is 1; expected a whole number from 2 to 65536"]
        .assert_eq(&understand(&slip).unwrap_err().to_string());
}

#[test]
fn the_canonical_text_is_short_and_complete() {
    let draft = JobDraft::parse(
        schema(),
        SMALLEST,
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

/// Every job file of the examples is one, and says of itself what it trains on.
#[test]
fn the_examples_are_understood() {
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
    let mut num_jobs = 0;
    for folder in std::fs::read_dir(examples).unwrap() {
        let folder = folder.unwrap().path();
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
fn every_name_that_is_listed_is_understood() {
    let families = families::FAMILIES.iter().map(|family| family.name());
    let optimizers = muster_trainer::optimizers::ALL.iter().map(|one| one.name);
    for (key, names) in [
        ("model.family", families.collect::<Vec<_>>()),
        ("optimizer.kind", optimizers.collect()),
        ("schedule.kind", vec!["constant", "cosine"]),
    ] {
        for name in names.into_iter().filter(|name| *name != "gpt") {
            let spec = understand_with(SMALLEST, &[&format!("{key}={name}")]).unwrap();
            assert_eq!(get(&spec, key), name);
            let recipe = Recipe::of(&spec).unwrap();
            assert!(size(&recipe).unwrap().num_parameters > 0);
        }
    }
    for name in ["auto", "cpu", "cuda", "cuda:0", "cuda:7"] {
        let spec = understand_with(SMALLEST, &[&format!("workers.device={name}")]).unwrap();
        assert_eq!(spec.workers.device.to_string(), name);
        let other = understand(SMALLEST).unwrap();
        assert_eq!(
            spec.work, other.work,
            "the class tells what decides the bits of a device"
        );
    }
}

#[test]
fn every_size_of_gpt_2_may_be_trained_and_needs_room_for_its_state() {
    let gpt2 = |layers: u32, heads: u32, width: u32| {
        let sizes = [("layers", layers), ("heads", heads), ("width", width)];
        let set = sizes.map(|(key, size)| format!("model.{key}={size}"));
        understand_with(GPT2_124M, &set.each_ref().map(String::as_str)).unwrap()
    };
    // As its authors count them, with 47 more rows for a vocabulary of 50,304.
    let xl = gpt2(48, 25, 1600);
    let num_parameters = size(&Recipe::of(&xl).unwrap()).unwrap().num_parameters;
    assert_eq!(num_parameters, 1_557_611_200 + 47 * 1600);
    // Parameters, gradients and two moments at least.
    assert!(rank_bytes(&xl) > 16 * num_parameters);
    assert!(rank_bytes(&gpt2(12, 12, 768)) < rank_bytes(&xl) / 10);
}

#[test]
fn a_rank_needs_about_what_was_measured() {
    // Peaks of one rank with AdamW on two processors: 121, 334 and 650 MiB.
    let text = "[model]\nfamily = \"mlp\"\nhidden = [WIDTH, WIDTH]\n[data]\nsource = \"rows.csv\"\n\
                shape = [2]\nnum_classes = 3\n[train]\nglobal_batch_size = 64\nlogical_shards = 4\n\
                steps = 20\n[optimizer]\nkind = \"adamw\"\nlearning_rate = 0.001\n";
    for (width, measured_mib) in [(1000_u32, 121), (2000, 334), (3000, 650)] {
        let spec = understand(&text.replace("WIDTH", &width.to_string())).unwrap();
        let guess_mib = rank_bytes(&spec) >> 20;
        let is_near = guess_mib.abs_diff(measured_mib) < measured_mib / 10;
        assert!(is_near, "{guess_mib} MiB");
    }
}

/// A later build may find out more of a data file than the one that began a job.
#[test]
fn the_same_file_is_read_as_the_job_reads_it_that_is_there() {
    let submission = |draft: String| Submission {
        draft,
        base_dir: "/jobs/digits".into(),
        data_digest: "d1be57".to_owned(),
        ..Submission::default()
    };
    let with = |reading: &str| {
        format!("name = \"digits\"{SMALLEST}")
            .replace("shape =", &format!("reading = {reading:?}\nshape ="))
    };
    let known = super::understand(&submission(with("as before")), None).unwrap();
    let again = super::understand(&submission(with("in a new way")), Some(&known)).unwrap();
    assert_eq!(again, known);
    let wish = with("in a new way").replace("num_classes", "standardize = true\nnum_classes");
    let other = super::understand(&submission(wish), Some(&known)).unwrap();
    assert_eq!(get(&other, "data.reading"), "in a new way");
}
