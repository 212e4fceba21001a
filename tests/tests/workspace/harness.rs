//! Tests of the harness itself, with `/bin/sh` in place of `muster`: `sh train job.toml --json`
//! runs a script named `train`, which each test writes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use muster_tests::{Sandbox, Signal, eventually, list_processes};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);

fn sandbox(script: &str) -> Sandbox {
    let sandbox = Sandbox::new("/bin/sh");
    std::fs::write(sandbox.path().join("train"), script).unwrap();
    sandbox
}

fn panic_message(action: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(action)).unwrap_err();
    *panic.downcast::<String>().unwrap()
}

#[test]
fn events_stderr_and_exit_status_are_captured() {
    let sandbox = sandbox(
        r#"printf '{"args":"%s"}\n' "$*"
        printf '{"state":"%s","folder":"%s"}\n' "$MUSTER_STATE" "$PWD"
        echo 'a diagnostic' >&2
        exit 3"#,
    );
    let train = sandbox
        .train("job.toml")
        .workers(2)
        .set("train.steps=5")
        .start();
    let event = train.wait_for(|event| event["state"].is_string(), TIMEOUT);
    assert_eq!(event["state"], json!(sandbox.state_dir()));
    assert_eq!(
        event["folder"],
        json!(sandbox.path().canonicalize().unwrap())
    );
    let outcome = train.finish();
    assert_eq!(outcome.status.code(), Some(3));
    assert_eq!(
        outcome.events[0],
        json!({"args": "job.toml --json --nproc 2 --set train.steps=5 --detect-ms 10000"})
    );
    assert_eq!(outcome.events.len(), 2);
    assert_eq!(outcome.stderr, "a diagnostic\n");
}

#[test]
fn sandbox_has_job_files_and_empty_state_folder() {
    let sandbox = Sandbox::new("/bin/sh");
    for file in ["job.toml", "mlp.toml", "small.toml", "digits.csv.gz"] {
        assert!(sandbox.path().join(file).is_file(), "{file}");
    }
    assert_eq!(std::fs::read_dir(sandbox.state_dir()).unwrap().count(), 0);
}

#[test]
fn dropping_a_run_kills_its_orphans_but_not_other_sandboxes() {
    // The middle shell exits, which orphans the innermost one.
    let script = r#"sh -c 'sh -c "echo {\\\"orphan\\\":\$\$}; exec sleep 1000" & exit'
        exec sleep 1000"#;
    let first_sandbox = sandbox(script);
    let second_sandbox = sandbox(script);
    let second_run = second_sandbox.train("job.toml").start();
    second_run.wait_for(|event| event["orphan"].is_u64(), TIMEOUT);
    let train = first_sandbox.train("job.toml").start();
    let orphan = train.wait_for(|event| event["orphan"].is_u64(), TIMEOUT)["orphan"]
        .as_u64()
        .unwrap();
    let processes = eventually(TIMEOUT, "the root and the orphan", || {
        let found = list_processes(&first_sandbox);
        let num_sleeping = found
            .iter()
            .filter(|(_, command)| command == "sleep 1000")
            .count();
        (found.len() == 2 && num_sleeping == 2).then_some(found)
    });
    assert!(
        processes.iter().any(|(pid, _)| u64::from(*pid) == orphan),
        "{processes:?}"
    );
    assert!(
        processes.iter().any(|(pid, _)| *pid == train.pid()),
        "{processes:?}"
    );
    eventually(TIMEOUT, "the other root and its orphan", || {
        (list_processes(&second_sandbox).len() == 2).then_some(())
    });
    drop(train);
    assert_eq!(list_processes(&first_sandbox), []);
    assert_eq!(list_processes(&second_sandbox).len(), 2);
}

#[test]
fn interrupt_reaches_the_root_process() {
    let sandbox = sandbox(
        r#"trap 'echo "{\"event\":\"interrupted\"}"; kill $!; exit 130' INT
        sleep 1000 & echo '{"event":"ready"}'
        wait"#,
    );
    let train = sandbox.train("job.toml").start();
    train.wait_for(|event| event["event"] == "ready", TIMEOUT);
    train.interrupt();
    let outcome = train.finish();
    assert_eq!(outcome.status.code(), Some(130));
    assert_eq!(
        outcome.events.last(),
        Some(&json!({"event": "interrupted"}))
    );
}

#[test]
fn failed_wait_includes_all_output() {
    let sandbox = sandbox(r#"echo '{"event":"only"}'; echo 'why it ended' >&2"#);
    let train = sandbox.train("job.toml").start();
    // Each pipe has its own reader thread, so the message is complete only once both have finished.
    let text = eventually(TIMEOUT, "a message with both stdout and stderr", || {
        let text = panic_message(|| drop(train.wait_for(|_| false, TIMEOUT)));
        text.contains("why it ended").then_some(text)
    });
    assert!(
        text.starts_with("the output ended before the expected event"),
        "{text}"
    );
    assert!(text.contains(r#"{"event":"only"}"#), "{text}");
}

#[test]
fn non_json_line_fails_the_run() {
    let sandbox = sandbox("echo 'not JSON at all'");
    let train = sandbox.train("job.toml").start();
    let text = panic_message(|| drop(train.finish()));
    assert!(text.contains("not JSON at all"), "{text}");
}

#[test]
fn run_that_times_out_fails_and_is_killed() {
    let sandbox = sandbox("echo '{}'; exec sleep 1000");
    let train = sandbox.train("job.toml").start();
    train.wait_for(Value::is_object, TIMEOUT);
    let text = panic_message(|| drop(train.finish_within(Duration::ZERO)));
    assert!(text.starts_with("the program is still running"), "{text}");
    assert_eq!(list_processes(&sandbox), []);
}

#[test]
fn process_outside_the_sandbox_is_never_signalled() {
    let sandbox = Sandbox::new("/bin/sh");
    let text = panic_message(|| sandbox.kill(std::process::id(), Signal::KILL));
    assert!(text.contains("does not belong to the sandbox"), "{text}");
}
