//! Code snapshots: what is sent with a program, and which version its ranks run. A test renames the
//! project after submitting it to simulate workers that do not have the submitter's folder.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod downloads;
mod full_disk;
mod power_loss;
mod shared;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use muster_client::{Client, Options};
use muster_job::{JobFile, model_at_path};
use muster_tests::{Cluster, Group, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// The job `p`, which runs `run.sh` on one rank.
const JOB: &str = "name = 'p'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1";

fn cluster() -> Cluster {
    Cluster::with(BINARY, &["--gather-ms", "0"])
}

fn project(cluster: &Cluster) -> PathBuf {
    cluster.sandbox.path().join("project")
}

/// Writes files into the project.
fn write(cluster: &Cluster, files: &[(&str, &str)]) {
    for (name, text) in files {
        let path = project(cluster).join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

/// Takes the project away from the workers.
fn hide_project(cluster: &Cluster) {
    fs::rename(project(cluster), cluster.sandbox.path().join("hidden")).unwrap();
}

fn restore_project(cluster: &Cluster) {
    fs::rename(cluster.sandbox.path().join("hidden"), project(cluster)).unwrap();
}

/// Submits the project's job, and returns the notices.
#[track_caller]
fn submit(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.run(&[&["submit", "project/job.toml"], arguments].concat());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Starts a worker that has its own cache and working directories, and returns its process id.
fn start_worker(cluster: &mut Cluster, name: &str) -> u32 {
    start_worker_with(cluster, name, &[])
}

fn start_worker_with(cluster: &mut Cluster, name: &str, arguments: &[&str]) -> u32 {
    let disk = cluster.sandbox.path().join(format!("disk-{name}"));
    let variables = ["MUSTER_CACHE", "MUSTER_WORK"];
    cluster.environment = (variables.iter())
        .map(|name| ((*name).to_owned(), disk.display().to_string()))
        .collect();
    cluster.start_worker_as(name, name, arguments)
}

/// Waits until a command prints `text`, and returns its output.
#[track_caller]
fn wait_for_output(cluster: &Cluster, arguments: &[&str], text: &str) -> String {
    eventually(TIMEOUT, &format!("{text:?} from {arguments:?}"), || {
        let output = String::from_utf8(cluster.run(arguments).stdout).unwrap();
        output.contains(text).then_some(output)
    })
}

#[track_caller]
fn wait_for_log(cluster: &Cluster, text: &str) -> String {
    wait_for_output(cluster, &["logs", "p"], text)
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}

#[test]
fn folder_travels_without_ignored_files_and_links_that_leave_it() {
    let mut cluster = cluster();
    let folder = project(&cluster);
    let job = format!(
        "name = 'p'\nprogram.command = ['sh', '{0}/run.sh']\nworkers.max = 1\n\
         program.variables = ['INPUT={0}/lib/a.txt']\ncheckpoint.folder = 'saved'",
        folder.display()
    );
    let script = "echo files: $(find . ! -type d | LC_ALL=C sort) $(cat $INPUT inner) end";
    write(
        &cluster,
        &[
            ("job.toml", &job),
            ("run.sh", script),
            (".gitignore", "*.txt\n!a.txt"),
            (".musterignore", "/notes\n!wanted.txt"),
            ("lib/a.txt", "text\n"),
            ("lib/wanted.txt", ""),
            ("lib/b.txt", ""),
            ("notes/a", ""),
            ("saved/a", ""),
            ("lib/.git/HEAD", ""),
            ("lib/__pycache__/a.pyc", ""),
            ("any-name/pyvenv.cfg", ""),
        ],
    );
    symlink("lib/a.txt", folder.join("inner")).unwrap();
    symlink("../mlp.toml", folder.join("outer")).unwrap();
    let warning = "not sent: outer (it is a link that leaves the folder)";
    assert_contains(
        &submit(&cluster, &[]),
        &["sent snapshot", "6 files", warning],
    );
    hide_project(&cluster);
    // An unrelated directory with the same path is not the project.
    write(&cluster, &[(".gitignore", "")]);
    start_worker(&mut cluster, "w");
    let files = "files: ./.gitignore ./.musterignore ./inner ./lib/a.txt ./lib/wanted.txt ./run.sh";
    assert_contains(&wait_for_log(&cluster, " end"), &[files, "text text end"]);
    assert_contains(&cluster.run_ok(&["wait", "p"]), &["completed"]);
}

#[test]
fn unchanged_code_is_not_sent_again_and_a_running_job_keeps_its_code() {
    let mut cluster = cluster();
    write(&cluster, &[("job.toml", JOB), ("run.sh", "echo ran A")]);
    assert_contains(&submit(&cluster, &[]), &["sent snapshot"]);
    write(&cluster, &[("run.sh", "echo ran A")]);
    let notices = submit(&cluster, &[]);
    assert!(
        notices.starts_with("sent nothing") && !notices.contains("warning"),
        "{notices}"
    );
    write(&cluster, &[("run.sh", "echo ran B")]);
    let refusal = cluster.run(&["submit", "project/job.toml"]);
    assert_eq!(refusal.status.code(), Some(2), "{refusal:?}");
    assert_contains(
        &String::from_utf8_lossy(&refusal.stderr),
        &["run.sh changed", "keeps the code", "muster cancel p"],
    );
    start_worker(&mut cluster, "w");
    wait_for_log(&cluster, "ran A");
}

#[test]
fn snapshot_survives_the_loss_of_the_leader() {
    let mut group = Group::new(BINARY, 3);
    write(
        &group.cluster,
        &[("job.toml", JOB), ("run.sh", "echo ran A")],
    );
    let leader = group.leader();
    submit(&group.cluster, &[]);
    hide_project(&group.cluster);
    group.kill(leader);
    start_worker(&mut group.cluster, "w");
    wait_for_log(&group.cluster, "ran A");
}

#[test]
fn fixed_script_resumes_with_the_files_of_the_failed_run() {
    let mut cluster = cluster();
    let job = format!("{JOB}\nprogram.restarts = 0");
    let broken = "echo 7 > step; echo updated > seed; exit 3";
    let files = [
        ("job.toml", &*job),
        ("run.sh", broken),
        ("seed", "first"),
        ("old/a", ""),
    ];
    write(&cluster, &files);
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker(&mut cluster, "w");
    assert_eq!(cluster.run(&["wait", "p"]).status.code(), Some(1));

    let _ = cluster.run_ok(&["drain", "w"]);
    restore_project(&cluster);
    fs::remove_dir_all(project(&cluster).join("old")).unwrap();
    write(
        &cluster,
        &[("run.sh", "echo fixed: $(cat step seed) $(ls) end")],
    );
    assert_contains(&submit(&cluster, &[]), &["sent snapshot"]);
    hide_project(&cluster);
    let _ = cluster.run_ok(&["drain", "w", "--undo"]);
    wait_for_log(&cluster, "fixed: 7 updated run.sh seed step end");
}

#[test]
fn resubmission_keeps_an_output_that_its_snapshot_replaces() {
    let mut cluster = cluster();
    write(
        &cluster,
        &[("job.toml", JOB), ("run.sh", "echo newer > ckpt")],
    );
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker(&mut cluster, "w");
    let _ = cluster.run_ok(&["wait", "p"]);

    let _ = cluster.run_ok(&["drain", "w"]);
    restore_project(&cluster);
    let script = "echo found $(cat ckpt ckpt.replaced-*)";
    write(&cluster, &[("run.sh", script), ("ckpt", "older\n")]);
    submit(&cluster, &[]);
    hide_project(&cluster);
    let _ = cluster.run_ok(&["drain", "w", "--undo"]);
    let log = wait_for_log(&cluster, "found older newer");
    assert_contains(&log, &["the new snapshot replaces ckpt"]);
}

#[test]
fn fresh_submission_starts_in_a_new_directory_and_keeps_the_earlier_one() {
    let mut cluster = cluster();
    let script = "echo run $N found $(cat ckpt 2> /dev/null) end; echo $N > ckpt";
    write(&cluster, &[("job.toml", JOB), ("run.sh", script)]);
    start_worker(&mut cluster, "w");
    cluster.wait_for_workers(1);
    let run = |number: u32, flags: &[&str], expected: &str| {
        let _ = cluster.run_ok(&["drain", "w"]);
        write(
            &cluster,
            &[("run.sh", &script.replace("$N", &number.to_string()))],
        );
        let notices = submit(&cluster, flags);
        hide_project(&cluster);
        let _ = cluster.run_ok(&["drain", "w", "--undo"]);
        let _ = cluster.run_ok(&["wait", "p"]);
        restore_project(&cluster);
        notices + &wait_for_log(&cluster, expected)
    };
    let first = run(1, &[], "run 1 found end");
    let output = run(2, &["--fresh"], "run 2 found end");
    assert_contains(&output, &["--fresh deletes none"]);
    let (_, rest) = first.split_once("; running in ").unwrap();
    let earlier = Path::new(rest.split_whitespace().next().unwrap());
    run(3, &[], "run 3 found 2 end");
    assert_eq!(fs::read_to_string(earlier.join("ckpt")).unwrap(), "1\n");
}

#[test]
fn separate_copy_of_the_folder_runs_only_if_the_folder_was_too_large() {
    for (limit, expected) in [("1MB", "data submitted"), ("100kB", "data local")] {
        let mut cluster = cluster();
        let script = ("run.sh", "echo data $(cat data)");
        let big = "x".repeat(300_000);
        write(
            &cluster,
            &[
                ("job.toml", JOB),
                script,
                ("data", "submitted"),
                ("big", &big),
            ],
        );
        submit(&cluster, &["--max-snapshot", limit]);
        hide_project(&cluster);
        write(&cluster, &[script, ("data", "local")]);
        start_worker(&mut cluster, "w");
        wait_for_log(&cluster, expected);
    }
}

#[test]
fn files_that_are_deleted_during_a_submission_do_not_fail_it() {
    let cluster = cluster();
    write(&cluster, &[("job.toml", JOB), ("run.sh", "echo ran")]);
    let folder = project(&cluster);
    // Keeps its newest files, as a job does with its checkpoints.
    let rotate_files = |is_finished: &dyn Fn() -> bool| {
        let path = |number: u32| folder.join(format!("state-{number}.yaml"));
        for number in (0..).take_while(|_| !is_finished()) {
            fs::write(path(number), "step: 1").unwrap();
            if let Some(old) = number.checked_sub(20) {
                fs::remove_file(path(old)).unwrap();
            }
        }
    };
    thread::scope(|scope| {
        let submitter = scope.spawn(|| {
            for (limit, is_over_limit) in [("100MB", false), ("1kB", true)] {
                for _ in 0..3 {
                    let notices = submit(&cluster, &["--max-snapshot", limit]);
                    assert_eq!(notices.contains("is not sent"), is_over_limit, "{notices}");
                }
            }
        });
        rotate_files(&|| submitter.is_finished());
    });
}

#[test]
fn folder_over_the_limit_is_refused_on_a_machine_that_lacks_it() {
    let mut cluster = cluster();
    let data = "x".repeat(300_000);
    let files = [
        ("job.toml", JOB),
        ("run.sh", "echo ran"),
        ("data/big", &*data),
    ];
    write(&cluster, &files);
    let explanation = "the limit is 100 kB; largest files: data/big (300 kB)";
    let notices = submit(&cluster, &["--max-snapshot", "100kB"]);
    assert_contains(&notices, &["is not sent", explanation, ".musterignore"]);
    hide_project(&cluster);
    start_worker(&mut cluster, "w");
    let shown = wait_for_output(&cluster, &["show", "p"], explanation);
    assert_contains(&shown, &["does not have the program's folder"]);
}

#[test]
fn snapshot_with_a_link_or_a_path_that_leaves_its_folder_is_refused() {
    let mut cluster = cluster();
    write(&cluster, &[("aa/bb/x", "")]);
    start_worker(&mut cluster, "w");
    let folder = project(&cluster);
    let file = cluster.sandbox.path().join("forged");
    for (job, name, kind, problem) in [
        ("a", b"../../x", b'0', "../../x: the path leaves its folder"),
        ("b", b"aa/bb/x", b'2', "must not contain links"),
    ] {
        let mut tar = Vec::new();
        muster_storage::archive::pack(&folder, &["aa/bb/x".into()], &mut tar).unwrap();
        // The name, the type and the checksum of a tar header.
        tar[..name.len()].copy_from_slice(name);
        tar[156] = kind;
        tar[148..156].fill(b' ');
        let sum: u32 = tar[..512].iter().copied().map(u32::from).sum();
        tar[148..156].copy_from_slice(format!("{sum:07o}\0").as_bytes());
        fs::write(&file, tar).unwrap();
        submit_archive(&cluster, job, &file);
        wait_for_output(&cluster, &["show", job], problem);
    }
}

/// Submits a job whose snapshot is this file.
fn submit_archive(cluster: &Cluster, name: &str, archive: &Path) {
    let text = "program.command = ['true']";
    let file = JobFile::parse(text, "job.toml", &project(cluster), name, &[]).unwrap();
    let job = file.check(model_at_path).unwrap().prepare().unwrap();
    let mut submit = job.submission(muster_client::user_name(), false);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::new(vec![cluster.address.clone()], Options::default()).unwrap();
        let digest = client.upload(archive).await.unwrap().digest;
        submit.inputs.insert("program.folder".to_owned(), digest);
        client.submit(submit).await.unwrap();
    });
}
