//! Tests of the kernel cache's integrity check, locking and cleanup.

use std::collections::BTreeSet;

use super::*;

#[test]
fn job_list_is_valid_only_for_the_matching_database() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    assert_eq!(cached_jobs(path), None, "the directory is empty");
    fs::write(path.join("known.db"), "kernels").unwrap();
    let digest = digest(&path.join("known.db")).unwrap();
    let hash = blake3::hash(b"a contribution");
    let text = format!("{digest}\n{hash} a job none\n");
    fs::write(path.join("known.jobs"), &text).unwrap();
    let jobs = cached_jobs(path).unwrap();
    assert_eq!(
        jobs,
        BTreeMap::from([("a job none".to_owned(), hash.into())])
    );
    for invalid in [format!("{text}x"), text.replace(' ', ""), String::new()] {
        fs::write(path.join("known.jobs"), invalid).unwrap();
        assert_eq!(cached_jobs(path), None);
    }
    fs::write(path.join("known.jobs"), &text).unwrap();
    fs::write(path.join("known.db"), "other kernels").unwrap();
    assert_eq!(cached_jobs(path), None, "the database has changed");
}

#[test]
fn only_files_of_exited_processes_are_removed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    for file in [
        "run-1-a.lock",
        "run-1-a.db",
        "run-1-a.db-wal",
        "run-2-b.lock",
        "run-2-b.db",
        "known.db",
    ] {
        fs::write(path.join(file), "").unwrap();
    }
    let liveness = File::open(path.join("run-2-b.lock")).unwrap();
    liveness.lock().unwrap();
    assert!(!remove_stale_files(path), "one process is still running");
    let mut remaining: Vec<String> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    remaining.sort();
    assert_eq!(remaining, ["known.db", "run-2-b.db", "run-2-b.lock"]);
    drop(liveness);
    assert!(remove_stale_files(path));
}

#[test]
fn lock_waits_for_its_holder() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("lock");
    let first = lock_file(&path).unwrap();
    thread::scope(|scope| {
        let second = scope.spawn(|| lock_file(&path).map(drop));
        let other = std::fs::File::open(&path).unwrap();
        assert!(other.try_lock().is_err(), "the file is not locked");
        drop(first);
        second.join().unwrap().unwrap();
    });
}

#[test]
fn unused_directories_are_removed() {
    let root = tempfile::tempdir().unwrap();
    let old = SystemTime::now() - MAX_UNUSED_AGE - Duration::from_secs(1);
    let now = SystemTime::now();
    let folder = |name: &str, opened: SystemTime, files: &[&str]| {
        let path = root.path().join(name);
        fs::create_dir(&path).unwrap();
        for file in files {
            fs::write(path.join(file), "").unwrap();
        }
        File::open(&path).unwrap().set_modified(opened).unwrap();
        path
    };
    let cache_files = ["lock", "known.db", "known.jobs"];
    folder("unused", old, &cache_files);
    folder("used", now, &cache_files);
    folder("foreign", old, &["lock"]);
    let locked = folder("locked", old, &cache_files).join("lock");
    let running = folder("long job", old, &["lock", "known.jobs", "run-1-a.lock"]);
    let working_copy = folder("own", old, &cache_files);
    let files = [locked, running.join("run-1-a.lock")].map(|file| File::open(file).unwrap());
    for file in &files {
        file.lock().unwrap();
    }
    remove_unused(&working_copy, now);
    let entries = fs::read_dir(root.path()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let remaining: BTreeSet<String> = names.collect();
    let expected = ["locked", "long job", "foreign", "own", "used"];
    assert_eq!(remaining, expected.map(str::to_owned).into());
}
