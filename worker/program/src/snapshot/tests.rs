//! Tests of commands in a folder that was edited after submission.

use super::*;

const FILES: [(&str, &str); 10] = [
    ("run.sh", "# see notes.sh\npython train.py"),
    ("outer.sh", ". lib/inner.sh"),
    ("lib/inner.sh", ""),
    ("notes.sh", ""),
    ("located.sh", "cd $(dirname $0)"),
    ("train.py", ""),
    ("small.yaml", ""),
    ("result.json", ""),
    ("gpt2.py", ""),
    ("large.csv", ""),
];

/// Returns the snapshot of [`FILES`] in `parent`, and the words of a command.
fn snapshot_and_command(parent: &Path, command: &str) -> (SharedSnapshot, Vec<String>) {
    let root = parent.join("a");
    let folder = parent.join("b");
    let copy = root.join(FILES_DIR);
    for parent in [&copy, &folder] {
        fs::create_dir_all(parent.join("lib")).unwrap();
        for (name, text) in FILES {
            fs::write(parent.join(name), text).unwrap();
        }
        fs::write(parent.join("large.csv"), vec![0; (1 << 20) + 1]).unwrap();
    }
    let index = Index::of(&copy, FILES.map(|(name, _)| Path::new(name))).unwrap();
    let snapshot = SharedSnapshot {
        root,
        folder,
        index,
    };
    (snapshot, command.split(' ').map(str::to_owned).collect())
}

/// Returns the command that runs after a file was edited, with `COPY` for the folder of the copies.
fn command_after_editing(edited: &str, command: &str) -> Result<String, String> {
    let temporary = tempfile::tempdir().unwrap();
    let (snapshot, command) = snapshot_and_command(temporary.path(), command);
    fs::write(snapshot.folder.join(edited), "edited").unwrap();
    let command = snapshot.command(&command)?.join(" ");
    let copy = snapshot.root.join(FILES_DIR);
    Ok(command.replace(copy.to_str().unwrap(), "COPY"))
}

#[test]
fn edited_scripts_are_replaced_but_other_arguments_keep_their_paths() {
    for (edited, command, expected) in [
        ("run.sh", "sh run.sh", "sh COPY/run.sh"),
        ("run.sh", "./run.sh", "COPY/run.sh"),
        ("notes.sh", "sh run.sh", "sh run.sh"),
        ("train.py", "python train.py", "python train.py"),
        ("small.yaml", "a --cfg small.yaml", "a --cfg small.yaml"),
        ("result.json", "a result.json", "a result.json"),
    ] {
        assert_eq!(command_after_editing(edited, command).unwrap(), expected);
    }
}

#[test]
fn each_small_file_in_the_arguments_is_pinned_whatever_its_name() {
    for (command, expected) in [
        ("python train.py", &[][..]),
        ("sh run.sh --cfg=small.yaml", &["small.yaml"]),
        ("python train.py ./result.json large.csv", &["result.json"]),
        ("python train.py recipe=small.yaml", &["small.yaml"]),
        ("python train.py gpt2.py missing.json", &["gpt2.py"]),
    ] {
        let temporary = tempfile::tempdir().unwrap();
        let (snapshot, words) = snapshot_and_command(temporary.path(), command);
        assert_eq!(snapshot.plan(&words).pinned_files, expected, "{command}");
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
