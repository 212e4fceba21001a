//! Tests of publishing, reading and removing checkpoint files.

use super::*;

#[test]
fn published_file_round_trips_and_leaves_no_temporary_file() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let subfolder = folder.path().join("job/checkpoints");
    let [params, _] = files();
    let file =
        publish(&subfolder, Step(7), FileKind::Params, &params[..].into()).expect("published");
    let hash = blake3::hash(&params).to_hex();
    assert_eq!(
        file.name,
        format!("step-00000007-params-{}.safetensors", &hash[..16])
    );
    assert_eq!(
        (file.bytes, file.hash.as_str()),
        (params.len() as u64, hash.as_str())
    );
    assert_eq!(read_verified(&subfolder, &file).expect("intact"), params);
    assert_eq!(
        publish(&subfolder, Step(7), FileKind::Params, &params[..].into())
            .expect("publishing is idempotent"),
        file
    );
    assert_eq!(names(&subfolder), [file.name]);
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("a folder");
    let name = |entry: std::io::Result<fs::DirEntry>| entry.expect("an entry").file_name();
    let mut names: Vec<_> = entries
        .map(|entry| name(entry).into_string().expect("UTF-8"))
        .collect();
    names.sort();
    names
}

#[test]
fn publishing_never_replaces_an_existing_file() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let [params, _] = files();
    let file =
        publish(folder.path(), Step(7), FileKind::Params, &params[..].into()).expect("published");
    let mut altered = params.clone();
    altered[100] ^= 1;
    fs::write(folder.path().join(&file.name), &altered).expect("writable");
    let error = publish(folder.path(), Step(7), FileKind::Params, &params[..].into())
        .expect_err("the name is taken");
    assert!(
        matches!(error, CheckpointError::WrongHash { .. }),
        "{error}"
    );
    assert_eq!(
        fs::read(folder.path().join(&file.name)).expect("readable"),
        altered
    );
    assert_eq!(names(folder.path()), [file.name]);
}

#[test]
fn only_corrupt_or_deleted_files_count_as_corruption() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let subfolder = folder.path().join("checkpoints");
    let all = FILES.map(|content| {
        let bytes = encode(&snapshot(), content, &meta());
        publish(&subfolder, Step(7), content, &bytes[..].into()).expect("published")
    });
    let path = subfolder.join(&all[0].name);
    let is_corruption = || {
        let error = map_verified(&subfolder, &all[0], &all).expect_err("unreadable file");
        let text = muster_cluster::error_chain(&error);
        assert!(text.contains(&all[0].name), "{text}");
        error.is_corruption()
    };
    fs::write(&path, "short").expect("writable");
    assert!(is_corruption(), "wrong size");
    fs::write(
        &path,
        vec![7; usize::try_from(all[0].bytes).expect("small")],
    )
    .expect("writable");
    assert!(is_corruption(), "wrong hash");
    fs::remove_file(&path).expect("removable");
    assert!(is_corruption(), "deleted while the other file exists");
    std::os::unix::fs::symlink(&path, &path).expect("a link to itself");
    assert!(
        !is_corruption(),
        "an unresolvable link may be a local problem"
    );
    fs::remove_file(&path).expect("removable");
    fs::remove_file(subfolder.join(&all[1].name)).expect("removable");
    assert!(
        !is_corruption(),
        "an empty folder may be an unmounted file system"
    );
    fs::remove_dir(&subfolder).expect("removable");
    assert!(!is_corruption(), "no folder");
    fs::write(&subfolder, "").expect("writable");
    assert!(!is_corruption(), "a file in place of the folder");
}

#[test]
fn errors_for_corrupt_files_give_the_name_and_expected_value() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let [params, _] = files();
    let file =
        publish(folder.path(), Step(7), FileKind::Params, &params[..].into()).expect("published");
    let path = folder.path().join(&file.name);
    fs::write(&path, &params[..params.len() - 1]).expect("writable");
    let text = read_verified(folder.path(), &file)
        .expect_err("truncated")
        .to_string();
    let sizes = format!("has {} bytes, expected {}", params.len() - 1, params.len());
    assert!(text.contains(&file.name) && text.contains(&sizes), "{text}");
    let mut altered = params.clone();
    *altered.last_mut().expect("not empty") ^= 0x10;
    fs::write(&path, &altered).expect("writable");
    let text = read_verified(folder.path(), &file)
        .expect_err("altered")
        .to_string();
    let found = blake3::hash(&altered).to_hex();
    assert!(
        text.contains(&file.name) && text.contains(&file.hash) && text.contains(found.as_str()),
        "{text}"
    );
    fs::remove_file(&path).expect("removable");
    let text = read_verified(folder.path(), &file)
        .expect_err("missing")
        .to_string();
    assert!(text.contains(&file.name), "{text}");
}

#[test]
fn invalid_file_names_are_not_opened() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let invalid_names = [
        "../secret",
        "/etc/hostname",
        "",
        "step-00000001-params-0123456789abcdef.safetensors/..",
        "step-00000001-../a-0123456789abcdef.safetensors",
        "step-1-params-0123456789abcdef.safetensors",
    ];
    for name in invalid_names {
        let file = FileRef {
            holders: Vec::new(),
            name: name.to_owned(),
            bytes: 0,
            hash: String::new(),
        };
        let error = read_verified(folder.path(), &file).expect_err("invalid name");
        assert!(
            matches!(error, CheckpointError::BadName { .. }),
            "{name}: {error}"
        );
    }
}

#[test]
fn cleanup_removes_retired_files_but_not_kept_newer_or_unrelated_ones() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let write = |name: &str| fs::write(folder.path().join(name), name).expect("writable");
    let name =
        |step: u64, file: &str, hash: u64| format!("step-{step:08}-{file}-{hash:016x}.safetensors");
    let referenced = [
        name(20, "params", 1),
        name(20, "optimizer", 2),
        name(30, "params", 3),
    ];
    let stale = [
        name(10, "params", 4),
        name(20, "params", 5),
        name(30, "optimizer", 6),
    ];
    let left_over = format!(".{}.17-0.tmp", name(10, "params", 7));
    let unrelated = [
        "notes.txt",
        "step-00000001-weights-0123456789abcdef.safetensors",
        "step-00000015-params-0123456789abcdef.safetensors",
        "step-5.safetensors",
    ];
    let newer = [
        name(31, "params", 8),
        format!(".{}.17-0.tmp", name(30, "params", 9)),
    ];
    let all = referenced
        .iter()
        .chain(&stale)
        .chain([&left_over])
        .chain(&newer);
    all.for_each(|name| write(name));
    unrelated.iter().for_each(|name| write(name));

    let commit = Commit {
        step: Step(30),
        previous_step: Step(20),
        kept: &referenced,
        commits: [10, 20, 30]
            .map(|step| (muster_cluster::History(1), Step(step), String::new()))
            .into_iter()
            .collect(),
    };
    assert_eq!(
        remove_retired(folder.path(), &commit).expect("removed"),
        unrelated
    );
    let mut remaining: Vec<_> = referenced
        .iter()
        .chain(&newer)
        .cloned()
        .chain(unrelated.map(str::to_owned))
        .collect();
    remaining.sort();
    assert_eq!(names(folder.path()), remaining);
}

#[test]
fn unwritable_folder_is_detected_up_front() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    check_writable(folder.path()).expect("writable");
    check_writable(&folder.path().join("not/there/yet")).expect("can be created");
    assert!(names(folder.path()).is_empty(), "nothing was written");
    fs::write(folder.path().join("file"), "").expect("writable");
    let text = check_writable(&folder.path().join("file/inner"))
        .expect_err("below a file")
        .to_string();
    assert!(
        text.contains("write checkpoints into") && text.ends_with("file/inner"),
        "{text}"
    );
}
