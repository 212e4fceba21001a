//! The output of ranks across failovers, membership changes and restores. It is either complete,
//! or a notice counts the missing lines.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::ops::RangeInclusive;
use std::time::Duration;

use muster_tests::{Cluster, Group, eventually};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

fn group_with_worker(size: u64) -> Group {
    let mut group = Group::new(BINARY, size);
    group.cluster.start_worker("a", 1);
    group
}

/// Runs the job `count`, which prints these numbers, and waits until its log ends with the last.
fn print_numbers(cluster: &Cluster, numbers: &RangeInclusive<u64>) {
    let first = numbers.start();
    let last = numbers.end();
    let folder = cluster.sandbox.path().join("count");
    fs::create_dir_all(&folder).unwrap();
    let job =
        format!("name = 'count'\nworkers.max = 1\nprogram.command = ['seq', '{first}', '{last}']");
    fs::write(folder.join("job.toml"), job).unwrap();
    let _ = cluster.run_ok(&["submit", "count/job.toml", "--fresh"]);
    let _ = cluster.run_ok(&["wait", "count"]);
    eventually(TIMEOUT, "the last line", || {
        read_numbers(cluster).0.contains(last).then_some(())
    });
}

/// Returns the numbers in the job's log, and the warnings of `muster logs`.
fn read_numbers(cluster: &Cluster) -> (Vec<u64>, String) {
    let output = cluster.run(&["logs", "count", "--json"]);
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).unwrap();
    let lines = stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let numbers = lines.filter_map(|line: Value| line["text"].as_str()?.parse().ok());
    (numbers.collect(), String::from_utf8(output.stderr).unwrap())
}

fn assert_complete(cluster: &Cluster, last: u64) {
    let expected = (Vec::from_iter(1..=last), String::new());
    assert_eq!(read_numbers(cluster), expected);
}

fn lead(group: &Group, id: u64) {
    eventually(TIMEOUT, "the transfer of leadership", || {
        let _ = group
            .cluster
            .run(&["coordinator", "transfer", &id.to_string()]);
        (group.leader() == id).then_some(())
    });
}

/// Waits until a member's own file has the line with this number.
fn wait_for_copy(group: &Group, id: u64, number: u64) {
    let path = group.data(id).join("logs/count.jsonl");
    eventually(TIMEOUT, "a member's copy of the output", || {
        let text = fs::read_to_string(&path).ok()?;
        text.contains(&format!("\"text\":\"{number}\""))
            .then_some(())
    });
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn member_that_was_down_serves_and_continues_the_whole_output() {
    let mut group = Group::secure(BINARY, 3, &[]);
    group.cluster.start_secure_worker("a", &["--devices=1"]);
    lead(&group, 1);
    group.kill(3);
    print_numbers(&group.cluster, &(1..=3000));
    group.start(3);
    lead(&group, 3);
    assert_complete(&group.cluster, 3000);
    print_numbers(&group.cluster, &(3001..=6000));
    // Each member gets all lines of a burst, without a reader that asks for them.
    wait_for_copy(&group, 1, 6000);
    wait_for_copy(&group, 2, 6000);
    group.kill(3);
    let _ = group.leader_other_than(3);
    assert_complete(&group.cluster, 6000);
}

#[test]
fn member_that_is_added_later_gets_the_output_of_finished_jobs() {
    let mut group = group_with_worker(1);
    print_numbers(&group.cluster, &(1..=10));
    let address = group.free_address();
    let _ = group.cluster.run_ok(&["coordinator", "add", &address]);
    group.register_joiner(2, &address);
    group.start(2);
    wait_for_copy(&group, 2, 10);
    lead(&group, 2);
    assert_complete(&group.cluster, 10);
}

#[test]
fn lines_of_an_offline_member_are_reported_as_missing_until_it_returns() {
    let mut group = group_with_worker(3);
    print_numbers(&group.cluster, &(1..=10));
    for id in [1, 2, 3] {
        wait_for_copy(&group, id, 10);
    }
    wait_until_counted(&group);
    for id in [1, 2, 3] {
        group.kill(id);
    }
    for id in [2, 3] {
        fs::remove_file(group.data(id).join("logs/count.jsonl")).unwrap();
        group.start(id);
    }
    let _ = group.leader_other_than(1);
    print_numbers(&group.cluster, &(11..=20));
    let (numbers, warnings) = read_numbers(&group.cluster);
    assert_eq!(numbers, Vec::from_iter(11..=20));
    assert!(warnings.contains("missing here: "), "{warnings}");
    group.start(1);
    assert_complete(&group.cluster, 20);
}

/// Waits until the count of all lines is committed, so that a restored backup reports them as
/// missing. Returns that cluster's warnings for a single rank.
fn wait_until_counted(group: &Group) -> String {
    let num_lines = group.cluster.run_ok(&["logs", "count", "--json"]);
    let expected = format!("missing here: {} lines", num_lines.lines().count());
    eventually(TIMEOUT, &expected, || {
        let mut restored = Group::without_processes(BINARY, 1);
        let backup = restored.cluster.sandbox.path().join("backup");
        let backup = backup.to_str().unwrap();
        let _ = group.cluster.run_ok(&["coordinator", "backup", backup]);
        let _ = restored.restore(1, backup);
        restored.start_all();
        let log = restored.cluster.run_ok(&["logs", "count"]);
        let of_rank = restored.cluster.run(&["logs", "count", "--rank", "1"]);
        let warnings = String::from_utf8(of_rank.stderr).unwrap();
        log.contains(&expected).then_some(warnings)
    })
}

#[test]
fn restored_cluster_reports_the_output_that_its_backup_lacks() {
    let group = group_with_worker(1);
    print_numbers(&group.cluster, &(1..=10));
    let warnings = wait_until_counted(&group);
    assert!(
        warnings.starts_with("warning: missing here: "),
        "{warnings}"
    );
}
