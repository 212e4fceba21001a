//! Tests of commands in a folder that was edited after submission.

use super::*;

const FILES: [(&str, &str); 9] = [
    ("run.sh", "# see notes.sh\npython train.py"),
    ("outer.sh", ". lib/inner.sh"),
    ("lib/inner.sh", ""),
    ("notes.sh", ""),
    ("located.sh", "cd $(dirname $0)"),
    ("train.py", ""),
    ("small.yaml", ""),
    ("result.json", ""),
    ("best_params.json", ""),
];

/// Returns the command that runs after a file was edited, with `COPY` and `CONFIGS` for the copies.
fn command_after_editing(edited: &str, command: &str) -> Result<String, String> {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("a");
    let folder = temporary.path().join("b");
    let copy = root.join(FILES_DIR);
    let configs = root.join(CONFIGS_DIR);
    for parent in [&copy, &folder] {
        fs::create_dir_all(parent.join("lib")).unwrap();
        for (name, text) in FILES {
            fs::write(parent.join(name), text).unwrap();
        }
    }
    let index = Index::of(&copy, FILES.map(|(name, _)| Path::new(name))).unwrap();
    fs::write(folder.join(edited), "edited").unwrap();
    let command: Vec<String> = command.split(' ').map(str::to_owned).collect();
    let snapshot = SharedSnapshot {
        root,
        folder,
        index,
    };
    let command = snapshot.command(&command)?.join(" ");
    let command = command.replace(configs.to_str().unwrap(), "CONFIGS");
    Ok(command.replace(copy.to_str().unwrap(), "COPY"))
}

#[test]
fn edited_scripts_and_settings_are_replaced_but_outputs_are_not() {
    for (edited, command, expected) in [
        ("run.sh", "sh run.sh", "sh COPY/run.sh"),
        ("run.sh", "./run.sh", "COPY/run.sh"),
        ("notes.sh", "sh run.sh", "sh run.sh"),
        ("train.py", "python train.py", "python train.py"),
        (
            "small.yaml",
            "a --cfg=small.yaml",
            "a --cfg=CONFIGS/small.yaml",
        ),
        (
            "small.yaml",
            "a --cfg small.yaml",
            "a --cfg CONFIGS/small.yaml",
        ),
        (
            "small.yaml",
            "a train small.yaml",
            "a train CONFIGS/small.yaml",
        ),
        ("result.json", "a result.json", "a result.json"),
        (
            "result.json",
            "a --confusion result.json",
            "a --confusion result.json",
        ),
        (
            "best_params.json",
            "a --result best_params.json",
            "a --result best_params.json",
        ),
    ] {
        assert_eq!(command_after_editing(edited, command).unwrap(), expected);
    }
}

#[test]
fn edit_that_cannot_be_bypassed_is_named() {
    for (edited, command, cause) in [
        ("lib/inner.sh", "sh outer.sh", "another script starts it"),
        ("located.sh", "sh located.sh", "its own path"),
        ("train.py", "python -I train.py", "PYTHONPATH"),
        ("train.py", "env PYTHONPATH=. python train.py", "PYTHONPATH"),
    ] {
        let error = command_after_editing(edited, command).unwrap_err();
        assert!(
            error.starts_with(edited) && error.contains(cause),
            "{error}"
        );
    }
}
