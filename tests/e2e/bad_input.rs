//! Errors in job files, data and arguments. Each one exits with code 2, writes no files, and prints
//! one message with the location, the expected value and the fix.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::net::TcpListener;
use std::process::Output;

use muster_tests::{Cluster, Sandbox, list_processes};

/// Runs `muster train` with `arguments`, and checks that it fails with all of `fragments`.
fn assert_train_rejected(arguments: &[&str], fragments: &[&str]) {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let output = sandbox
        .muster()
        .args(["train", "job.toml"])
        .args(arguments)
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, fragments);
}

/// Replaces a string in the job file, and checks that `muster train` fails with the location of the
/// change and all of `fragments`.
fn assert_edit_rejected(old: &str, new: &str, fragments: &[&str]) {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let file = sandbox.path().join("job.toml");
    let text = fs::read_to_string(&file).unwrap();
    let offset = text
        .find(old)
        .unwrap_or_else(|| panic!("{old:?} is not in the job file"));
    let location = format!(
        "job.toml:{}",
        text[..offset].lines().count() + usize::from(text[..offset].ends_with('\n'))
    );
    fs::write(&file, text.replacen(old, new, 1)).unwrap();
    let output = sandbox
        .muster()
        .args(["train", "job.toml"])
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, &[&[&location[..]], fragments].concat());
}

fn assert_usage_error(sandbox: &Sandbox, output: &Output, fragments: &[&str]) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{fragments:?}\n{stderr}");
    assert!(output.stdout.is_empty(), "{fragments:?}");
    for fragment in fragments {
        assert!(
            stderr.contains(fragment),
            "{fragment:?} is missing:\n{stderr}"
        );
    }
    let lines = stderr.lines().filter(|line| !line.is_empty());
    assert!(lines.count() <= 2, "expected a single message:\n{stderr}");
    assert!(!stderr.contains("panicked"), "{stderr}");
    let written: Vec<_> = fs::read_dir(sandbox.state_dir())
        .map(Iterator::collect)
        .unwrap_or_default();
    assert!(written.is_empty(), "{fragments:?}: {written:?}");
    assert_eq!(list_processes(sandbox), []);
}

#[test]
fn gpu_job_is_rejected_immediately_without_usable_gpu() {
    if cfg!(feature = "cuda") {
        eprintln!("SKIPPED: this build has CUDA, and the machine may have a GPU");
        return;
    }
    for device in ["cuda", "cuda:0"] {
        let setting = format!("workers.device={device}");
        let message = format!("job.toml: workers.device is \"{device}\", but this machine has");
        let fragments = [message.as_str(), "set workers.device = \"cpu\""];
        assert_train_rejected(&["--set", &setting], &fragments);
    }
}

#[test]
fn job_file_errors_report_their_line() {
    assert_edit_rejected("dropout = 0.5", "dropuot = 0.5", &["dropuot", "dropout"]);
}

#[test]
fn command_line_errors_are_reported() {
    assert_train_rejected(&["--set", "train.sede=7"], &["train.sede", "seed"]);
    assert_train_rejected(&["--nproc", "9"], &["workers.max", "8"]);
    for option in ["--threads", "--ranks-per-gpu"] {
        assert_train_rejected(&[option, "0"], &[option, "at least 1"]);
    }
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let output = sandbox
        .muster()
        .args(["train", "absent.toml"])
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, &["absent.toml", "No such file"]);
}

#[test]
fn data_errors_report_their_row() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let row = |fields: usize| vec!["1"; fields].join(",");
    fs::write(
        sandbox.path().join("rows.csv"),
        format!("{}\n{}\n{}\n", row(65), row(64), row(65)),
    )
    .unwrap();
    let output = sandbox
        .muster()
        .args(["train", "job.toml", "--set", "data.source=rows.csv"])
        .output()
        .unwrap();
    assert_usage_error(
        &sandbox,
        &output,
        &["rows.csv:2", "64 fields", "64 features and a label"],
    );
}

#[test]
fn unwritable_checkpoint_folder_is_reported() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    fs::write(sandbox.path().join("taken"), "a file, not a folder").unwrap();
    let output = sandbox
        .muster()
        .args(["train", "job.toml", "--set", "checkpoint.folder=taken"])
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, &["taken", "checkpoints"]);
}

#[test]
fn port_in_use_is_reported() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let data = sandbox.path().join("data");
    let output = sandbox
        .muster()
        .args(["coordinator", "--listen", &address, "--data"])
        .arg(&data)
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, &[&address, "--listen"]);
    assert!(!data.exists());
}

/// Runs a coordinator with these settings, and checks that it fails with all of `fragments` without
/// creating its data directory.
fn assert_coordinator_rejected(settings: &[&str], fragments: &[&str]) {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let data = sandbox.path().join("data");
    // If the settings are wrongly accepted, the coordinator still exits, because the port is in
    // use.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut command = sandbox.muster();
    command.args(["coordinator", "--listen", &address, "--data"]);
    let output = command.arg(&data).args(settings).output().unwrap();
    assert_usage_error(&sandbox, &output, fragments);
    assert!(!data.exists(), "{settings:?}");
}

#[test]
fn conflicting_coordinator_settings_are_rejected() {
    // The check applies even if one of the two settings has its default value.
    assert_coordinator_rejected(
        &["--fallback-after-ms", "1999"],
        &["--fallback-after-ms 1999", "--detect-ms 1000"],
    );
    let settings = ["--detect-ms", "3000", "--fallback-after-ms", "6000"];
    let cluster = Cluster::with(env!("CARGO_BIN_EXE_muster"), &settings);
    assert!(cluster.run_ok(&["ps"]).lines().count() <= 1);
}

#[test]
fn out_of_range_coordinator_settings_are_rejected() {
    assert_coordinator_rejected(
        &["--detect-ms", "0"],
        &["--detect-ms", "'0'", "200..=60000"],
    );
}

#[test]
fn unreachable_coordinator_error_includes_address_and_timeout() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    // No process listens on this port.
    let address = "127.0.0.1:1";
    // A past local run with the same name must not hide the error.
    let local_run = ["run", "--name=local", "--", "true"];
    let output = sandbox.muster().args(local_run).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let show_local = ["show", "local", "--coordinator", address, "--timeout", "1"];
    let output = sandbox.muster().args(show_local).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains(address),
        "{error}"
    );

    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    for command in [
        &["ps"][..],
        &["show", "digits"],
        &["submit", "job.toml"],
        &["nodes"],
        &["cancel", "digits"],
    ] {
        let output = sandbox
            .muster()
            .args(command)
            .args(["--coordinator", address, "--timeout", "1"])
            .output()
            .unwrap();
        assert_usage_error(&sandbox, &output, &[address, "1 s", "--coordinator"]);
    }
    let addresses = format!("{address},localhost:1");
    // The timeout is long enough to try both addresses, even on a busy machine.
    let output = sandbox
        .muster()
        .args(["ps", "--coordinator", &addresses, "--timeout", "8"])
        .output()
        .unwrap();
    assert_usage_error(
        &sandbox,
        &output,
        &[&format!("{address}: "), "localhost:1: ", "8 s"],
    );
    let output = sandbox
        .muster()
        .args(["ps", "--coordinator", "nowhere"])
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, &["nowhere", "host:port"]);
    let output = sandbox
        .muster()
        .args(["worker", "--join", "127.0.0.1:port"])
        .output()
        .unwrap();
    assert_usage_error(&sandbox, &output, &["127.0.0.1:port", "host:port"]);
}

#[test]
fn invalid_log_filter_is_rejected_before_anything_runs() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let mut command = sandbox.muster();
    let output = command
        .args(["train", "job.toml"])
        .env("MUSTER_LOG", "verbose")
        .output()
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(
        stderr.contains("MUSTER_LOG: \"verbose\" is not a log level"),
        "{stderr}"
    );
    assert_eq!(std::fs::read_dir(sandbox.state_dir()).unwrap().count(), 0);
}
