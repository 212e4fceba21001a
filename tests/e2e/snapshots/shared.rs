//! Programs in a folder that the workers share with the submitter, and that is edited meanwhile.

use std::fs;

use super::{
    JOB, assert_contains, cluster, project, start_worker, submit, wait_for_log, wait_for_output,
    write,
};

/// Reads an ignored file and writes an output next to itself. Imports `late` only once `go` exists.
const SCRIPT: &str = r#"
import inspect, os, pathlib, time
import early
def kernel():
    return "A "
assert kernel() + '"' in inspect.getsource(kernel)
here, rank, size = pathlib.Path(__file__).parent, os.environ["RANK"], os.environ["WORLD_SIZE"]
print(f"started {rank} of {size}")
while not os.path.exists("go"):
    time.sleep(0.02)
import late
(here / f"output-{rank}").write_text(f"A {early.VERSION} {late.VERSION} " + (here / "data").read_text())
"#;

const PYTHON_JOB: &str = "name = 'p'\nprogram.command = ['python3', 'train.py']";

const PYTHON_FILES: [(&str, &str); 6] = [
    ("job.toml", PYTHON_JOB),
    ("train.py", SCRIPT),
    ("early/__init__.py", "VERSION = 'A'"),
    ("late.py", "VERSION = 'A'"),
    (".gitignore", "data"),
    ("data", "ignored"),
];

fn assert_submitted_version_runs(preload: &str) {
    let mut cluster = cluster();
    write(&cluster, &PYTHON_FILES);
    let job = format!("{PYTHON_JOB}\nworkers.max = 2\nprogram.preload = {preload}");
    write(&cluster, &[("job.toml", &job)]);
    submit(&cluster, &[]);
    write(&cluster, &[("train.py", &SCRIPT.replace("\"A ", "\"B "))]);
    start_worker(&mut cluster, "first");
    wait_for_log(&cluster, "started 0 of 1");
    fs::remove_file(project(&cluster).join("early/__init__.py")).unwrap();
    start_worker(&mut cluster, "late");
    wait_for_log(&cluster, "started 0 of 2");
    let log = wait_for_log(&cluster, "started 1 of 2");
    assert_contains(&log, &["train.py in", "changed after submission"]);
    write(&cluster, &[("late.py", "VERSION = 'C'"), ("go", "")]);
    assert_contains(&cluster.run_ok(&["wait", "p"]), &["completed"]);
    for output in ["output-0", "output-1"] {
        let text = fs::read_to_string(project(&cluster).join(output));
        assert_eq!(text.unwrap(), "A A A ignored");
    }
    let folder = project(&cluster).display().to_string();
    let message = cluster.run_ok(&["download", "p"]);
    assert_contains(&message, &["on first, late", &folder, "already there"]);
}

#[test]
fn edits_reach_neither_a_queued_job_nor_a_late_joiner_nor_a_lazy_import() {
    assert_submitted_version_runs("[]");
}

#[test]
fn edits_do_not_reach_a_program_that_is_forked_from_a_preloaded_interpreter() {
    assert_submitted_version_runs("['decimal']");
}

#[test]
fn restarted_shell_script_runs_its_submitted_version_in_the_shared_folder() {
    let mut cluster = cluster();
    // The script replaces itself, and then loses its process.
    let script = "[ ! -e state ] || exec echo resumed A
        touch state; echo 'echo resumed B' > new; mv new run.sh; kill -KILL $$";
    write(&cluster, &[("job.toml", JOB), ("run.sh", script)]);
    submit(&cluster, &[]);
    start_worker(&mut cluster, "w");
    assert_contains(&wait_for_log(&cluster, "resumed"), &["resumed A"]);
    assert!(project(&cluster).join("state").exists());
}

#[test]
fn folder_over_the_limit_runs_in_place_and_its_sources_are_checked() {
    let mut cluster = cluster();
    write(&cluster, &PYTHON_FILES);
    write(&cluster, &[("big", &"x".repeat(300_000)), ("plot.py", "")]);
    let limit = ["--max-snapshot", "100kB", "--set", "program.restarts=0"];
    submit(&cluster, &limit);
    write(
        &cluster,
        &[("plot.py", "# The job does not use this file.")],
    );
    start_worker(&mut cluster, "w");
    wait_for_log(&cluster, "started 0 of 1");
    write(&cluster, &[("late.py", "VERSION = 'B'"), ("go", "")]);
    assert_eq!(cluster.run(&["wait", "p"]).status.code(), Some(1));
    wait_for_log(&cluster, "late.py changed after the job was submitted");

    submit(&cluster, &limit);
    assert_contains(&cluster.run_ok(&["wait", "p"]), &["completed"]);
    let output = fs::read_to_string(project(&cluster).join("output-0"));
    assert_eq!(output.unwrap(), "A A B ignored");

    let _ = cluster.run_ok(&["drain", "w"]);
    submit(&cluster, &limit);
    write(&cluster, &[("train.py", "")]);
    let _ = cluster.run_ok(&["drain", "w", "--undo"]);
    let shown = wait_for_output(&cluster, &["show", "p"], "train.py in");
    assert_contains(&shown, &["changed after the job was submitted"]);
}
