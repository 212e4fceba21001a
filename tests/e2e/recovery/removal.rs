//! `muster rm` and `muster du`, the removal of workers, and retention that deletes files.

use std::fs;

use muster_tests::{Network, eventually};

use super::TIMEOUT;
use super::action::Action::{BackUp, Fork, Remove, Restore, Rewind, Submit};
use super::action::Mode::{Finish, Resume};
use super::action::Workers::KeepRunning;
use super::scenario::Scenario;
use super::site::{Location, Site, WORKERS};

pub(super) fn start(test: &str, location: Location) -> Option<Site> {
    Some(Site::new(Network::enter_privileged(test)?, location, 1))
}

#[track_caller]
pub(super) fn assert_refused(site: &Site, user: &str, arguments: &[&str], expected: &str) {
    let output = site.try_run(user, arguments);
    let is_explained = String::from_utf8_lossy(&output.stderr).contains(expected);
    assert!(
        output.status.code() == Some(2) && is_explained,
        "{output:?}"
    );
}

/// Submits a script of Alice's, from a folder that only her machine has.
pub(super) fn submit_script(site: &Site, name: &str, script: &str, options: &[&str]) {
    let folder = site.laptop().join(name);
    fs::create_dir_all(&folder).unwrap();
    let job = format!("name = '{name}'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1");
    fs::write(folder.join("job.toml"), job).unwrap();
    fs::write(folder.join("run.sh"), script).unwrap();
    let file = format!("{name}/job.toml");
    site.run("alice", &[&["submit", file.as_str()], options].concat());
}

/// Submits a built-in model of Alice's that trains for two steps.
pub(super) fn submit_model(site: &Site, name: &str, options: &[&str]) {
    let file = site.path("small.toml");
    let name = format!("name={name}");
    let settings = [
        name.as_str(),
        "train.steps=2",
        "schedule.warmup_steps=0",
        "workers.max=1",
    ];
    let mut arguments = vec!["submit", file.to_str().unwrap()];
    arguments.extend(settings.into_iter().flat_map(|it| ["--set", it]));
    site.run("alice", &[&arguments[..], options].concat());
}

/// Waits until no server has a path that contains one of these texts.
pub(super) fn wait_until_gone(site: &Site, texts: &[&str]) {
    for machine in site.servers() {
        let mut reported = String::new();
        eventually(TIMEOUT, &format!("the deletion on {machine}"), || {
            let paths = site.output_of(machine, "cd $DISK && find . ! -type d");
            let is_left = |path: &&str| texts.iter().any(|text| path.contains(text));
            let left = Vec::from_iter(paths.lines().filter(is_left).take(5)).join(" ");
            if left != reported {
                println!("{machine} still has: {left}");
                reported = left;
            }
            reported.is_empty().then_some(())
        });
    }
}

#[test]
fn rm_deletes_only_the_files_that_muster_wrote_for_a_finished_job() {
    let test = "rm_deletes_only_the_files_that_muster_wrote_for_a_finished_job";
    let Some(mut site) = start(test, Location::SharedFolder) else {
        return;
    };
    let linked = site.path("linked");
    fs::create_dir(&linked).unwrap();
    fs::write(linked.join("data"), "").unwrap();
    let script = format!(
        "ln -s {} link; head -c 100000 /dev/urandom > out",
        linked.display()
    );
    for options in [&["--array=0-1"][..], &["--array=0-1", "--fresh"]] {
        submit_script(&site, "script", &script, options);
        site.run("alice", &["wait", "script"]);
    }
    submit_model(&site, "model", &[]);
    site.run("alice", &["wait", "model"]);
    let row = site.json(&["du", "model", "--json"])[0]["jobs"][0].clone();
    let folder = row["folders"][0].as_str().unwrap();
    fs::write(format!("{folder}/notes.txt"), "").unwrap();
    let user = site.json(&["du", "--json"])[0]["users"][0].clone();
    assert!(
        user["jobs"] == 3 && user["work_bytes"].as_u64() > Some(400_000),
        "{user}"
    );

    let setting = format!("program.command=['sh', 'run.sh', '{folder}']");
    submit_script(
        &site,
        "reader",
        "echo sleeping; exec sleep 9999",
        &["--set", &setting],
    );
    assert_refused(&site, "alice", &["rm", "script"], "pass --yes");
    assert_refused(&site, "bob", &["rm", "-y", "script"], "belongs to user");
    assert_refused(
        &site,
        "alice",
        &["rm", "-y", "script", "other"],
        "no job named",
    );
    assert_refused(
        &site,
        "alice",
        &["rm", "-y", "script", "reader"],
        "has not ended",
    );
    assert_refused(
        &site,
        "alice",
        &["rm", "-y", "model"],
        "that job reader needs",
    );
    assert_refused(&site, "admin", &["nodes", "--remove", "w2"], "is online");
    assert_eq!(site.json(&["ps", "--json"]).len(), 4);

    // An upload that is read after its job has ended stays, because a new job may need it.
    eventually(TIMEOUT, "the start of the reader", || {
        site.run("alice", &["logs", "reader"])
            .contains("sleeping")
            .then_some(())
    });
    site.run("alice", &["cancel", "reader"]);
    site.try_run("alice", &["wait", "reader"]);
    print!(
        "{}",
        site.run("alice", &["rm", "-y", "script", "model", "reader"])
    );
    wait_until_gone(&site, &["/script-", "job-", "/model", "/reader", "run.sh"]);
    // The record of the folder's identity from the first submission expires later.
    let inputs = site.output_of("c1", "find $DISK/data/files -type f -size +1k | wc -l");
    assert_eq!(inputs.trim(), "0");
    assert_eq!(fs::read_dir(folder).unwrap().count(), 1);
    assert!(linked.join("data").exists() && site.laptop().join("script/run.sh").exists());

    site.halt("w2");
    eventually(TIMEOUT, "the removal of w2", || {
        let output = site.try_run("admin", &["nodes", "--remove", "w2"]);
        output.status.success().then_some(())
    });
    assert_eq!(site.json(&["nodes", "--json"]).len(), 1);
    site.start_all();
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn offline_worker_deletes_a_removed_job_but_not_the_next_with_its_name() {
    let test = "offline_worker_deletes_a_removed_job_but_not_the_next_with_its_name";
    let Some(mut site) = start(test, Location::FileStores) else {
        return;
    };
    submit_model(&site, "model", &[]);
    site.run("alice", &["wait", "model"]);
    let old = site.stored_files().into_keys().next().unwrap();
    submit_script(&site, "script", "echo result > out", &[]);
    site.run("alice", &["wait", "script"]);
    site.halt("w2");
    let text = site.run("alice", &["rm", "-y", "model"]);
    assert!(text.contains("w2 may still have files of model"), "{text}");
    let text = site.run("alice", &["rm", "model"]);
    assert!(text.starts_with("w2 may still have files"), "{text}");
    submit_model(&site, "model", &[]);
    site.run("alice", &["wait", "model"]);
    site.halt("c1");
    site.start_all();
    wait_until_gone(&site, &[&old]);
    site.run("alice", &["export", "model", "model.safetensors"]);

    let set_retention = |keys: &str| {
        let policy = format!("[retention]\nmax_age = '1s'\n{keys}");
        fs::write(site.laptop().join("policy.toml"), policy).unwrap();
        site.run("admin", &["policy", "set", "policy.toml"]);
    };
    set_retention("");
    eventually(TIMEOUT, "the removal of the script's record", || {
        (site.json(&["ps", "--json"]).len() == 1).then_some(())
    });
    set_retention("delete_files = true");
    wait_until_gone(&site, &["/model", "job-model"]);
    let archives = site.output_of("w1", "find $DISK -name 'outputs-*.tar'");
    assert!(archives.contains("job-script-"), "{archives}");
}

#[test]
#[ignore = "trains several jobs and restores a backup"]
fn fork_survives_the_removal_of_its_parent_before_and_after_a_restore() {
    let test =
        "recovery::removal::fork_survives_the_removal_of_its_parent_before_and_after_a_restore";
    let Some(site) = start(test, Location::FileStores) else {
        return;
    };
    let mut scenario = Scenario::new(site, 1);
    scenario.run(&[
        Submit("alice", "a", Resume),
        Rewind,
        Fork,
        BackUp,
        Remove("a", Some("w1")),
        Submit("bob", "a", Finish),
        Restore(KeepRunning),
        Remove("a", None),
        Submit("alice", "b", Finish),
        Remove("b", None),
    ]);
    assert_eq!(scenario.site.stored_files().len(), 1, "Bob's job stays");
}

#[test]
#[ignore = "runs 500 jobs"]
fn disk_use_returns_to_its_start_after_500_jobs() {
    let test = "recovery::removal::disk_use_returns_to_its_start_after_500_jobs";
    let Some(mut site) = start(test, Location::Bucket) else {
        return;
    };
    let measure = |site: &Site, time: &str| {
        let sizes = Vec::from_iter(site.servers().map(|machine| {
            let bytes = site.output_of(machine, "du -sB1 $DISK | cut -f1");
            (machine, bytes.trim().parse::<u64>().unwrap())
        }));
        println!("{time}: {sizes:?}, {} objects", site.s3.keys().len());
        sizes
    };
    let before = measure(&site, "at the start");
    let script = "head -c 400000 /dev/urandom > out; echo done";
    submit_script(&site, "script", script, &["--array=1-400"]);
    submit_model(&site, "bucket", &["--array=1-50"]);
    let private = format!("checkpoint.folder={}", site.path("disk/own").display());
    submit_model(&site, "stored", &["--array=1-50", "--set", &private]);
    for array in ["script", "bucket", "stored"] {
        site.run("alice", &["wait", array]);
    }
    measure(&site, "after 500 jobs");
    site.halt(WORKERS[1]);
    let text = site.run("alice", &["rm", "-y", "script", "bucket", "stored"]);
    print!("{}", &text[text.find("removed 500 jobs").unwrap()..]);
    site.start_all();
    wait_until_gone(
        &site,
        &["/script-", "/bucket-", "/stored-", "job-", "inputs-"],
    );
    for ((machine, after), (_, before)) in measure(&site, "after rm").into_iter().zip(before) {
        assert!(after < before + 50_000_000, "{machine}");
    }
    assert_eq!(site.s3.keys(), [""; 0]);
}
