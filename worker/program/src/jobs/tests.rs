//! Tests of parsing and validating the job files of programs.

use super::*;
use crate::launch::request::{EnvironmentRequest, ProgramRequest};
use muster_cluster::job::keys;

fn parse_and_check(text: &str) -> Result<JobSpec, String> {
    let draft = JobDraft::parse(schema(), text, "job.toml", "folder", &[]);
    let spec = draft.and_then(|draft| check(&draft, Path::new("/project")));
    spec.map_err(|error| error.to_string())
}

#[test]
fn command_reaches_the_ranks_unchanged() {
    let request = ProgramRequest {
        command: ["python", "a \"b\".py", "--x=1 2"]
            .map(str::to_owned)
            .to_vec(),
        max_ranks: 2,
        environment: EnvironmentRequest {
            framework: Some("jax".to_owned()),
            variables: vec!["A=b=c".to_owned(), "D=".to_owned()],
            ..EnvironmentRequest::default()
        },
        ..ProgramRequest::default()
    };
    let text = request.to_draft();
    assert!(is_program(&text));
    let spec = parse_and_check(&text).unwrap();
    assert_eq!(
        (spec.num_shards, spec.workers.max, spec.restarts),
        (2, 2, Some(3))
    );
    let program = ProgramSpec::from_table(spec.table()).unwrap().unwrap();
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let expected = ProgramSpec {
        command: ["python", "a \"b\".py", "--x=1 2"]
            .map(str::to_owned)
            .to_vec(),
        folder: "/project".into(),
        requirements: None,
        image: None,
        container: None,
        plan: LaunchPlan::default(),
        variables: vec![pair("A", "b=c"), pair("D", "")],
        framework: Some(Framework::Jax),
        threads: Some(1),
        ends_with_first_rank: false,
        preload: None,
        num_shards: None,
        is_adapted: false,
        numerics: Numerics {
            is_deterministic: None,
            has_master_weights: true,
        },
        shutdown_timeout: Duration::from_secs(30),
        hang_policy: HangPolicy::Warn,
    };
    assert_eq!(program, expected);
}

#[test]
fn invalid_job_is_rejected_with_the_offending_key() {
    for (text, expected) in [
        ("[program]\n", "is missing command"),
        ("program.command = []", "command is empty"),
        (
            "program.command = [\"a\"]\nprogram.variables = [\"=b\"]",
            "is not a valid variable",
        ),
        (
            "program.command = [\"a\"]\nworkers = { min = 3, max = 2 }",
            "min = 3",
        ),
        (
            "program.command = [\"a\"]\nworkers.redundancy = \"none\"",
            "remove redundancy",
        ),
        ("program.comand = [\"a\"]", "did you mean"),
        (
            "program.command = [\"a\"]\n[model]\nfamily = \"mlp\"",
            "model",
        ),
    ] {
        let error = parse_and_check(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(!is_program("model.family = \"mlp\""));
    assert!(!is_program("[program"));
}

#[test]
fn job_reference_is_a_valid_job() {
    let reference = schema().reference();
    parse_and_check(&reference).unwrap();
}

#[test]
fn state_stays_on_the_device_on_several_gpus_or_if_a_setting_needs_it() {
    let location = |keys: &str| {
        let text = format!("program.command = [\"a\"]\ntrain.logical_shards = 4\n{keys}");
        let spec = parse_and_check(&text)?;
        assert_eq!(spec.standbys_replicate_steps(), !spec.has_resident_state());
        Ok::<_, String>(
            spec.table()
                .get(keys::program::STATE_LOCATION)
                .unwrap_or("host")
                .to_owned(),
        )
    };
    let gpus = "workers = { min = 1, max = 2, device = \"cuda\" }";
    let host = "program.state_location = \"host\"";
    for (keys, expected) in [
        ("workers = { min = 1, max = 2 }", "host"),
        ("workers = { min = 1, max = 1, device = \"cuda\" }", "host"),
        (gpus, "auto"),
        (&gpus.replace(" }", ", encrypt = true }"), "host"),
        (&format!("{host}\n{gpus}"), "host"),
        ("program.state_location = \"device\"", "device"),
        ("workers.redundancy = \"shadow\"", "device"),
        ("train.reduction = \"fast\"", "device"),
    ] {
        assert_eq!(location(keys).as_deref(), Ok(expected), "{keys}");
    }
    let error = location(&format!("{host}\nworkers.redundancy = \"shadow\"")).unwrap_err();
    assert!(error.contains("needs the state on the device"), "{error}");
    let error = location("workers = { redundancy = \"shadow\", encrypt = true }").unwrap_err();
    assert!(error.contains("not encrypted"), "{error}");
}

#[test]
fn replica_groups_set_the_bounds_but_not_the_identity() {
    let job = |keys: &str| parse_and_check(&format!("program.command = [\"a\"]\n{keys}")).unwrap();
    let plain = job("train.logical_shards = 8");
    for (keys, bounds) in [
        ("", (4, 32)),
        ("workers = { min = 5, max = 12 }", (8, 12)),
        (
            "program.shadows = false\nworkers.device = \"cuda\"\nworkers.max = 4",
            (4, 4),
        ),
        ("program.elastic_group = true\nworkers.max = 3", (1, 3)),
    ] {
        let spec = job(&format!(
            "program.group_size = 4\ntrain.logical_shards = 8\n{keys}"
        ));
        assert_eq!((spec.workers.min, spec.workers.max), bounds, "{keys}");
        assert_eq!(spec.work.identity, plain.work.identity);
        assert!(!spec.standbys_replicate_steps() && !spec.has_resident_state());
    }
}

#[test]
fn each_invalid_group_setting_gets_one_error() {
    let size = "program.group_size = 2";
    for (size, keys, expected) in [
        (size, "workers.max = 1", "not a multiple of group_size = 2"),
        (size, "workers.max = 6", "3 replica groups"),
        (size, "workers.redundancy = \"shadow\"", "its own optimizer"),
        (size, "program.state_location = \"host\"", "in the program"),
        (size, "workers.encrypt = true", "not encrypted"),
        ("", "program.shadows = false", "set group_size"),
        ("", "program.elastic_group = true", "set group_size"),
        (
            "",
            "program.strict_reduction_order = true",
            "set group_size",
        ),
    ] {
        let text = format!("program.command = [\"a\"]\ntrain.logical_shards = 2\n{size}\n{keys}");
        let error = parse_and_check(&text).unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
    }
}

#[test]
fn adapt_changes_the_identity_only_if_it_is_on() {
    let identity = |key: &str| {
        let text = format!("program.command = ['a']\n{key}\ntrain.logical_shards = 2");
        parse_and_check(&text).unwrap().work.identity
    };
    assert_eq!(identity("program.adapt = false"), identity(""));
    assert_ne!(identity("program.adapt = true"), identity(""));
}

#[test]
fn image_needs_the_runtime_and_is_part_of_the_identity() {
    let job = |keys: &str| parse_and_check(&format!("[program]\ncommand = ['a']\n{keys}"));
    let spec = job("image = 'a:1'\nmounts = ['/a', '/b:ro', '/c d:/e:rw']").unwrap();
    assert_eq!(spec.queue.labels[RUNTIME_LABEL], RUNTIME);
    let image = ImageSpec::from_table(spec.table()).unwrap().unwrap();
    let mounts = Vec::from_iter(image.mounts.iter().map(Mount::to_string));
    assert_eq!(mounts, ["/a:/a", "/b:/b:ro", "/c d:/e"]);
    let identity = |keys| job(keys).unwrap().work.identity;
    assert_ne!(identity("image = 'a:1'"), identity("image = 'a:2'"));

    for (keys, expected) in [
        ("image = 'A'", "lowercase NAME"),
        ("mounts = ['/a']", "mounts need an image"),
        (
            "image = 'a'\nrequirements = 'r.txt'",
            "conflicts with requirements",
        ),
        ("image = 'a'\nmounts = ['data']", "absolute paths"),
        ("image = 'a'\nmounts = ['/a:/b:z']", "absolute paths"),
        ("image = 'a'\nmounts = ['/a:/']", "other than /"),
        (
            "image = 'a'\nmounts = ['/a:/c', '/b:/c/']",
            "the same target",
        ),
    ] {
        let error = format!("{:?}", job(keys).unwrap_err());
        assert!(error.contains(expected), "{keys}: {error}");
    }
}

#[test]
fn only_a_new_adapted_job_drops_master_weights_by_default() {
    let spec = |keys: &str| parse_and_check(&format!("program.command = ['a']\n{keys}")).unwrap();
    let has_master_weights = |spec: &JobSpec| {
        let program = ProgramSpec::from_table(spec.table()).unwrap().unwrap();
        program.numerics.has_master_weights
    };
    let new = |keys: &str| with_precision_of_new_job(spec(keys));
    let adapt = "program.adapt = true\n";
    let shards = "train.logical_shards = 2\n";
    assert!(!has_master_weights(&new(adapt)));
    assert!(has_master_weights(&new(shards)));
    assert!(has_master_weights(&new(&format!(
        "{adapt}train.master_weights = true"
    ))));
    assert!(!has_master_weights(&new(&format!(
        "{shards}train.master_weights = false"
    ))));

    // A submission continues the precision of its job, or of the checkpoints that it imports.
    let earlier = spec(adapt);
    assert!(has_master_weights(&new(adapt).continuing(earlier.table())));
    assert!(!has_master_weights(&earlier.continuing(new(adapt).table())));
}

#[test]
fn only_a_new_adapted_job_shows_its_processes() {
    let spec = |keys: &str| parse_and_check(&format!("program.command = ['a']\n{keys}")).unwrap();
    let earlier = spec("program.adapt = true");
    let new = with_process_view_of_new_job(earlier.clone());
    assert!(shows_processes(new.table()));
    assert!(!shows_processes(earlier.table()));
    assert!(!shows_processes(
        with_process_view_of_new_job(spec("")).table()
    ));

    // A submission continues the view of its job.
    assert!(shows_processes(
        earlier.clone().continuing(new.table()).table()
    ));
    assert!(!shows_processes(new.continuing(earlier.table()).table()));
}

#[test]
fn job_can_resume_without_determinism_but_not_with_another_precision() {
    let spec = |key: &str| {
        let text = format!("program.command = ['a']\ntrain.logical_shards = 2\n{key}");
        parse_and_check(&text).unwrap()
    };
    let can_resume = |key| spec("").table().can_resume_with(spec(key).table());
    assert!(can_resume("train.deterministic = false"));
    assert!(!can_resume("train.master_weights = false"));
}
