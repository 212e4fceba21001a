//! The files that `muster rm` and retention keep: mounts, work that is newer than a restored log,
//! and the files of other jobs. Both report what they keep, and what they fail to delete.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Output;

use muster_tests::{Cluster, eventually};
use serde_json::{Value, json};

use super::removal::{start, submit_model, submit_script, wait_until_gone};
use super::site::{Location, Site, WORKERS};
use super::{BINARY, TIMEOUT};

const POLICY: &str = "[retention]\nmax_age = '1s'\ndelete_files = true";

#[track_caller]
fn assert_exit(output: &Output, code: i32, expected: &str) {
    let text = [&output.stdout[..], &output.stderr].concat();
    let is_explained = String::from_utf8_lossy(&text).contains(expected);
    assert!(
        output.status.code() == Some(code) && is_explained,
        "{output:?}"
    );
}

fn field_of_each(list: &Value, field: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .map(|it| it[field].clone())
        .collect()
}

/// Trains `model` to a step. Its ranks use both workers, so that a shared folder needs no copies.
fn train(site: &Site, steps: u64) {
    let steps = format!("train.steps={steps}");
    let settings = [
        "schedule.kind=constant",
        "workers.max=3",
        "workers.min=3",
        &steps,
    ];
    let options = Vec::from_iter(settings.into_iter().flat_map(|it| ["--set", it]));
    submit_model(site, "model", &options);
    site.run("alice", &["wait", "model"]);
}

/// Trains `model` to a step, and runs `script` once more.
fn run_jobs(site: &Site, steps: u64) {
    train(site, steps);
    submit_script(
        site,
        "script",
        "date +%N >> out; exit 3",
        &["--set", "program.restarts=0"],
    );
    assert!(!site.try_run("alice", &["wait", "script"]).status.success());
}

/// Restores a backup in which both jobs had ended, and after which they ran again.
fn restore_older_backup(site: &mut Site) {
    run_jobs(site, 2);
    site.back_up();
    run_jobs(site, 4);
    site.restore();
    site.start_all();
}

fn newer_work_is_kept(test: &str, location: Location) {
    let Some(mut site) = start(test, location) else {
        return;
    };
    restore_older_backup(&mut site);
    fs::write(site.laptop().join("policy.toml"), POLICY).unwrap();
    eventually(TIMEOUT, "a dry run that keeps both jobs", || {
        let plan = &site.json(&["policy", "dry-run", "policy.toml", "--json"])[0];
        (field_of_each(&plan["kept"], "job") == json!(["model", "script"])).then_some(())
    });
    for job in ["model", "script"] {
        assert_exit(
            &site.try_run("alice", &["rm", "-y", job]),
            1,
            "pass --include-newer",
        );
    }
    site.run("admin", &["policy", "set", "policy.toml"]);
    eventually(TIMEOUT, "retention to keep both jobs", || {
        let log = fs::read_to_string(site.path("c1.log")).unwrap();
        (log.matches("retention keeps it").count() == 2).then_some(())
    });
    site.run("admin", &["policy", "clear"]);
    site.run("alice", &["rm", "-y", "--include-newer", "script"]);
    wait_until_gone(&site, &["/script-"]);

    train(&site, 6);
    let events = site.json(&["logs", "model", "--events"]);
    let steps = events.iter().filter(|it| it["event"] == "step");
    assert_eq!(Vec::from_iter(steps.map(|it| &it["step"])), [1, 2, 5, 6]);
    site.run("alice", &["rm", "-y", "model"]);
    assert!(site.stored_files().is_empty() && site.s3.keys().is_empty());
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn newer_work_in_a_shared_folder_is_kept() {
    newer_work_is_kept(
        "newer_work_in_a_shared_folder_is_kept",
        Location::SharedFolder,
    );
}

/// The leader adopts these checkpoints by itself, which does not make the job's end any later.
#[test]
fn newer_work_in_the_file_stores_is_kept() {
    newer_work_is_kept(
        "newer_work_in_the_file_stores_is_kept",
        Location::FileStores,
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn newer_work_in_a_bucket_is_kept() {
    newer_work_is_kept("newer_work_in_a_bucket_is_kept", Location::Bucket);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn worker_that_was_offline_during_the_removal_keeps_newer_work() {
    let test = "worker_that_was_offline_during_the_removal_keeps_newer_work";
    let Some(mut site) = start(test, Location::SharedFolder) else {
        return;
    };
    restore_older_backup(&mut site);
    let stored = site.stored_files();
    WORKERS.into_iter().for_each(|worker| site.halt(worker));
    eventually(TIMEOUT, "the loss of the workers", || {
        let nodes = site.json(&["nodes", "--json"]);
        nodes
            .iter()
            .all(|it| it["connected"] == false)
            .then_some(())
    });
    site.run("alice", &["rm", "-y", "model", "script"]);
    site.start_all();
    let kept = eventually(TIMEOUT, "the deletions", || {
        let reply = site.json(&["du", "--json"]).remove(0);
        reply["pending_deletions"][0]
            .is_null()
            .then(|| reply["kept"].clone())
    });
    let paths = field_of_each(&kept, "path").to_string();
    for place in ["/checkpoints/model-", "/job-script-", "-0/script-"] {
        assert!(paths.contains(place), "{place}: {kept}");
    }
    assert!(
        site.run("alice", &["du"])
            .contains("newer than the job's record")
    );
    let remaining = site.stored_files();
    assert!(stored.keys().any(|it| it.starts_with("model-")));
    for (folder, files) in stored.iter().filter(|(it, _)| it.starts_with("model-")) {
        assert_eq!(remaining.get(folder), Some(files));
    }
}

#[test]
fn mounted_data_is_kept_and_the_deletion_ends_once_it_is_unmounted() {
    let test = "mounted_data_is_kept_and_the_deletion_ends_once_it_is_unmounted";
    let Some(site) = start(test, Location::SharedFolder) else {
        return;
    };
    let data = site.path("dataset");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("samples"), vec![1; 1 << 20]).unwrap();
    let script = format!("mkdir data && mount --bind {} data", data.display());
    submit_script(
        &site,
        "script",
        &script,
        &["--set", "workers.exclude=['w2']"],
    );
    site.run("alice", &["wait", "script"]);
    let row = &site.json(&["du", "--json"])[0]["jobs"][0];
    assert!(row["work_bytes"].as_u64().unwrap() < 1 << 20, "{row}");

    assert_exit(
        &site.try_run("alice", &["rm", "-y", "script"]),
        1,
        "it is a mount point",
    );
    assert!(site.run("alice", &["du"]).contains("it is a mount point"));
    site.output_of("w1", "umount $DISK/work/*/script-*/files/data && echo done");
    site.run("alice", &["rm", "script"]);
    assert_eq!(site.output_of("w1", "ls $DISK/work/* | wc -l").trim(), "0");
    assert!(data.join("samples").exists());
}

/// Runs a script in a working directory of its own, and returns that directory.
fn run_in_work_folder(cluster: &Cluster, name: &str) -> PathBuf {
    let folder = cluster.sandbox.path().join(name);
    fs::create_dir(&folder).unwrap();
    let job = format!("name = '{name}'\nprogram.command = ['sh', 'run.sh']");
    fs::write(folder.join("job.toml"), job + "\nworkers.max = 1").unwrap();
    let record = cluster.sandbox.path().join("folder.txt");
    fs::write(folder.join("run.sh"), format!("pwd > {}", record.display())).unwrap();
    let _ = cluster.run_ok(&["submit", "--hold", &format!("{name}/job.toml")]);
    fs::remove_dir_all(folder).unwrap();
    let _ = cluster.run_ok(&["release", name]);
    let _ = cluster.run_ok(&["wait", name]);
    fs::read_to_string(record).unwrap().trim().into()
}

#[test]
fn files_of_another_job_in_a_working_directory_are_kept() {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker("a", 1);
    let outer = run_in_work_folder(&cluster, "outer");
    let job = "name = 'inner'\nprogram.command = ['touch', 'model']\nworkers.max = 1";
    fs::write(outer.join("inner.toml"), job).unwrap();
    cluster.submit(outer.join("inner.toml").to_str().unwrap(), &[]);
    let _ = cluster.run_ok(&["wait", "inner"]);
    assert_exit(
        &cluster.run(&["rm", "-y", "outer"]),
        2,
        "that job inner needs",
    );
    assert!(outer.join("model").exists());
    let _ = cluster.run_ok(&["rm", "-y", "inner"]);

    // Only the worker can tell where a link leads.
    let link = cluster.sandbox.path().join("link");
    fs::create_dir(outer.join("results")).unwrap();
    symlink(outer.join("results"), &link).unwrap();
    let folder = format!("checkpoint.folder={}", link.display());
    cluster.submit(
        "mlp.toml",
        &["name=linked", "train.steps=30", "workers.max=1", &folder],
    );
    let _ = cluster.run_ok(&["wait", "linked"]);
    assert_exit(
        &cluster.run(&["rm", "-y", "outer"]),
        1,
        "it has files of another job",
    );
    assert!(!outer.join("model").exists());

    // A failure stays on record until the deletion succeeds.
    let checkpoints = fs::read_dir(&link).unwrap().next().unwrap().unwrap().path();
    fs::set_permissions(&checkpoints, Permissions::from_mode(0o500)).unwrap();
    assert_exit(&cluster.run(&["rm", "-y", "linked"]), 1, "it is read-only");
    assert_eq!(
        cluster.json(&["du", "--json"])["pending_deletions"][0]["failed"],
        true
    );
    fs::set_permissions(&checkpoints, Permissions::from_mode(0o700)).unwrap();
    let _ = cluster.run_ok(&["rm", "linked"]);
    assert!(!checkpoints.exists());
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn retention_has_a_dry_run_and_is_audited() {
    let cluster = Cluster::secure(BINARY, &[]);
    let path = cluster.sandbox.path().join("policy.toml");
    let dry_run = |policy: &str| {
        fs::write(&path, policy).unwrap();
        cluster.json(&["policy", "dry-run", "policy.toml", "--json"])
    };
    for name in ["name=first", "name=second"] {
        cluster.submit("mlp.toml", &[name]);
    }
    let jobs = [
        ("first", "retention.max_age = '1s'", "remove-record"),
        ("second", POLICY, "remove"),
    ];
    for (job, policy, action) in jobs {
        let _ = cluster.run_ok(&["policy", "clear"]);
        let _ = cluster.run_ok(&["cancel", job]);
        let verdict = eventually(TIMEOUT, "the job to expire", || {
            dry_run(policy)["removed"].get(0).cloned()
        });
        assert_eq!(verdict["job"], job);
        assert_eq!(
            verdict["reason"],
            "it ended more than 1s ago (retention.max_age)"
        );
        assert_eq!(dry_run("retention.max_size = '1B'")["removed"], json!([]));
        assert!(
            cluster
                .run_ok(&["policy", "dry-run"])
                .contains("would remove 0 jobs")
        );

        fs::write(&path, policy).unwrap();
        let _ = cluster.run_ok(&["policy", "set", "policy.toml"]);
        eventually(TIMEOUT, "the audit record", || {
            let records = cluster.run_ok(&["audit", "--json", "--user", "(retention)"]);
            let last: Value = serde_json::from_str(records.lines().last()?).unwrap();
            (last["target"] == job && last["action"] == action).then_some(())
        });
        assert!(!cluster.run(&["show", job]).status.success());
    }
}
