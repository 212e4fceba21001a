//! A manually started Raft group of three coordinators: leadership, membership changes, backups,
//! and the output of long-running commands during a failover.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use muster_tests::{Failpoints, Group, Signal, eventually, find_leader};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(120);
const JOB: &str = "digits-mlp";
const STEPS: u64 = 300;

/// The step after which the leader is killed. `FINAL_PAUSE_STEP` pauses the job until the test is
/// done.
const KILL_STEP: u64 = 60;
const FINAL_PAUSE_STEP: u64 = 250;

fn group() -> Group {
    Group::new(env!("CARGO_BIN_EXE_muster"), 3)
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

fn member(status: &Value, id: u64) -> Option<Value> {
    let mut members = status["members"].as_array()?.iter();
    members.find(|member| member["id"] == id).cloned()
}

/// Waits until all members follow one leader and have replicated its entire log. Returns the leader
/// and the group status.
fn wait_until_settled(group: &Group) -> (u64, Value) {
    eventually(TIMEOUT, "all members to follow one leader", || {
        let status = group.status()?;
        let leader = find_leader(&status)?["id"].as_u64()?;
        let is_settled = |id: u64| {
            let entry = member(&status, id)?;
            let role = if id == leader { "leader" } else { "follower" };
            let is_match = entry["role"] == role && entry["term"] == status["term"];
            (is_match && entry["lag"] == 0).then_some(())
        };
        group.ids().into_iter().try_for_each(is_settled)?;
        Some((leader, status))
    })
}

#[test]
fn status_shows_leader_and_member_health() {
    let mut group = group();
    let (leader, status) = wait_until_settled(&group);
    let leader_status = find_leader(&status).unwrap();
    assert_eq!(leader_status["pid"], group.pid(leader), "{status:#}");
    assert!(
        leader_status["elected_why"].as_str() > Some(""),
        "{status:#}"
    );
    for id in group.ids() {
        let entry = member(&status, id).unwrap();
        assert_eq!(entry["address"], group.address(id));
        assert_eq!(entry["kind"], "voter");
        assert!(entry["num_syncs"].as_u64() > Some(0), "{status:#}");
    }
    // Retry, because a member that stalls for a second is shown as unresponsive.
    let status_text = |group: &Group, num_silent: usize| {
        eventually(TIMEOUT, "the text status to show the leader", || {
            let status = || group.cluster.run(&["coordinator", "status"]);
            let (leader, status) = group.with_stable_leader(|_| status());
            let text = String::from_utf8(status.stdout).unwrap();
            let num_reported = text.matches("not respond").count();
            let code = if num_reported > 0 { 3 } else { 0 };
            assert_eq!(status.status.code(), Some(code), "{text}");
            let is_expected = text.contains(&format!("member {leader} is the leader"))
                && num_reported == num_silent;
            is_expected.then_some(text)
        })
    };
    let _ = status_text(&group, 0);

    let dead = group.ids().into_iter().find(|id| *id != leader).unwrap();
    group.kill(dead);
    let text = status_text(&group, 1);
    let line = format!(
        "member {dead}  {}  voter  not responding",
        group.address(dead)
    );
    assert!(text.contains(&line), "{text}");
}

#[test]
fn leadership_transfers_to_live_member_only() {
    let mut group = group();
    let transfer = |group: &Group, to: u64| {
        let to = to.to_string();
        let arguments = ["coordinator", "transfer", &to, "--timeout", "30"];
        group.cluster.run(&arguments)
    };
    // Retry, because if the leader stalls, a member other than the target may be elected.
    let (second, output, reason) = eventually(TIMEOUT, "the target to become leader", || {
        let second = group.leader() % 3 + 1;
        let output = transfer(&group, second);
        let status = group.status()?;
        let leader = find_leader(&status)?;
        let is_done = output.status.success() && leader["id"] == second;
        let reason = leader["elected_why"].as_str()?.to_owned();
        is_done.then_some((second, output, reason))
    });
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("is now the leader"), "{text}");
    assert!(reason.contains("transferred leadership"), "{reason}");

    let third = second % 3 + 1;
    group.kill(third);
    let assert_rejected = |(_, output): (u64, Output), fragments: &str| {
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(fragments), "{stderr}");
    };
    let to_dead = group.with_stable_leader(|_| transfer(&group, third));
    assert_rejected(to_dead, "did not become the leader");
    let to_itself = group.with_stable_leader(|leader| transfer(&group, leader));
    assert_rejected(to_itself, "is already the leader");
    let to_unknown = group.with_stable_leader(|_| transfer(&group, 9));
    assert_rejected(to_unknown, "its voters are 1, 2, 3");
}

/// Changes the group's membership, retrying if the contacted member has just lost leadership.
#[track_caller]
fn change_membership(group: &Group, arguments: &[&str]) -> String {
    let arguments = [&["coordinator"][..], arguments].concat();
    eventually(TIMEOUT, "a membership change", || {
        let output = group.cluster.run(&arguments);
        let stderr = String::from_utf8(output.stderr).unwrap();
        let transient = [
            "try again",
            "did not respond within",
            "no coordinator responded",
        ];
        let is_transient = transient.map(|fragments| stderr.contains(fragments));
        let is_done = output.status.success();
        assert!(is_done || is_transient.contains(&true), "{stderr}");
        is_done.then(|| String::from_utf8(output.stdout).unwrap())
    })
}

#[test]
fn member_is_replaced_while_a_job_runs() {
    let mut group = group();
    let failpoints = Failpoints::new();
    group.cluster.use_failpoints(&failpoints);
    group.cluster.start_worker("a", 1);
    let final_pause = failpoints.pause_at(0, FINAL_PAUSE_STEP);
    let overrides = [&steps_setting()[..], "workers.max=1"];
    group.cluster.submit("mlp.toml", &overrides);
    let leader = group.leader();
    group.wait_until_applied(&[1, 2, 3]);
    let dead_id = leader % 3 + 1;
    group.kill(dead_id);

    let address = group.free_address();
    let output = change_membership(&group, &["add", &address]);
    assert!(output.contains("member 4"), "{output}");
    // The responding member may learn of the change later than the leader.
    let member_4 = |group: &Group| member(&group.status()?, 4);
    let new_member = eventually(TIMEOUT, "the new member", || member_4(&group));
    assert_eq!(new_member["kind"], "learner", "{new_member:#}");
    group.register_joiner(4, &address);
    group.start(4);
    eventually(TIMEOUT, "the new member to become a voter", || {
        (member_4(&group)?["kind"] == "voter").then_some(())
    });
    let output = change_membership(&group, &["remove", &dead_id.to_string()]);
    assert!(output.contains("3 voters"), "{output}");
    let remaining_ids: Vec<u64> = group
        .ids()
        .into_iter()
        .filter(|id| *id != dead_id)
        .collect();
    eventually(TIMEOUT, "a group without the removed member", || {
        let status = group.status()?;
        let members = status["members"].as_array()?.iter();
        let members: Vec<u64> = members.filter_map(|entry| entry["id"].as_u64()).collect();
        (members == remaining_ids).then_some(())
    });

    // The new member's vote is needed for a majority of two out of three.
    group.kill(leader);
    drop(final_pause);
    assert!(group.cluster.run_ok(&["wait", JOB]).contains("completed"));
    let job = group.cluster.json(&["show", JOB, "--json"]);
    assert_eq!(job["worlds"].as_array().unwrap().len(), 1, "{job:#}");
    // The old leader rejoins the same group.
    group.start(leader);
    group.wait_until_applied(&remaining_ids);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn backup_of_running_group_restores_into_new_groups() {
    let mut group = group();
    group.cluster.start_worker("a", 2);
    group.cluster.submit("mlp.toml", &["train.epochs=1"]);
    assert!(group.cluster.run_ok(&["wait", JOB]).contains("completed"));
    let other = ["name=\"waits\"", "workers.min=8", "workers.max=8"];
    group.cluster.submit("mlp.toml", &other);
    let job = |group: &Group| group.cluster.json(&["show", JOB, "--json"]);
    let events = |group: &Group| group.cluster.run_ok(&["logs", JOB, "--events"]);
    let ledger = |group: &Group| group.cluster.run_ok(&["ledger", JOB, "--json"]);
    let backup = group.cluster.sandbox.path().join("backup");
    let backup = backup.display().to_string();
    let output = group.cluster.run_ok(&["coordinator", "backup", &backup]);
    assert!(
        output.contains("backed up the log through entry"),
        "{output}"
    );
    let before = (job(&group), events(&group), ledger(&group));
    let second_backup = group.cluster.run(&["coordinator", "backup", &backup]);
    assert_eq!(
        second_backup.status.code(),
        Some(2),
        "an existing backup is not overwritten"
    );
    for id in group.ids() {
        group.kill(id);
    }

    for size in [3, 1] {
        let mut new_group = Group::without_processes(env!("CARGO_BIN_EXE_muster"), size);
        for id in new_group.ids() {
            let restored = new_group.restore(id, &backup);
            assert!(restored.contains("2 jobs"), "{restored}");
        }
        new_group.start_all();
        let leader = new_group.leader();
        assert_eq!(
            (job(&new_group), events(&new_group), ledger(&new_group)),
            before,
            "{size}"
        );
        let verified = new_group.cluster.run_ok(&["ledger", JOB, "--verify"]);
        assert!(verified.contains("verified up to step"), "{verified}");
        let queued_job = new_group.cluster.json(&["show", "waits", "--json"]);
        assert_eq!(queued_job["state"], "queued", "{queued_job:#}");
        // The restored group is fully functional: it accepts jobs and survives a leader failure.
        new_group.cluster.start_worker("b", 2);
        new_group
            .cluster
            .submit("mlp.toml", &["name=\"new\"", "train.epochs=1"]);
        if size == 3 {
            new_group.kill(leader);
        }
        assert!(
            new_group
                .cluster
                .run_ok(&["wait", "new"])
                .contains("completed")
        );
    }
}

/// A running command whose output is read line by line.
struct LineReader {
    child: Child,
    lines: mpsc::Receiver<String>,
    received: Vec<String>,
}

impl LineReader {
    fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        // The thread exits when the pipe closes.
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let received = Vec::new();
        Self {
            child,
            lines,
            received,
        }
    }

    /// Reads `num` more lines.
    #[track_caller]
    fn read(&mut self, num: usize) {
        for _ in 0..num {
            let line = self.lines.recv_timeout(TIMEOUT);
            self.received.push(line.expect("another line"));
        }
    }

    /// Reads until the command exits, and returns all lines.
    fn read_to_end(mut self) -> Vec<String> {
        let status = eventually(TIMEOUT, "the command to exit", || {
            self.child.try_wait().unwrap()
        });
        assert!(status.success(), "{status}");
        self.received.extend(self.lines.iter());
        std::mem::take(&mut self.received)
    }
}

impl Drop for LineReader {
    fn drop(&mut self) {
        // The command may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn log_followers_miss_nothing_during_failover() {
    let mut group = group();
    let failpoints = Failpoints::new();
    group.cluster.use_failpoints(&failpoints);
    group.cluster.start_worker("a", 1);
    // Pause the job at the step at which the leader is killed, and again near the end until the
    // test is done.
    let [at_kill, final_pause] =
        [KILL_STEP, FINAL_PAUSE_STEP].map(|step| failpoints.pause_at(0, step));
    // Avoid checkpoints during the failover: a rank logs a line when a commit is delayed.
    let overrides = [
        &steps_setting()[..],
        "workers.max=1",
        "checkpoint.every_steps=1500",
    ];
    group.cluster.submit("mlp.toml", &overrides);
    let follow = |arguments: &[&str]| {
        let mut command = group.cluster.sandbox.muster();
        command.args(arguments);
        LineReader::spawn(command.args(["--coordinator", &group.cluster.address]))
    };
    let mut logs = follow(&["logs", JOB, "--follow", "--json"]);
    let mut events = follow(&["logs", JOB, "--follow", "--events"]);
    let wait = follow(&["wait", JOB]);
    // Ranks print little, so append lines to the rank's log to simulate output.
    let log = group.cluster.first_process_log("a");
    let print = |lines: &[&str]| {
        let mut log = File::options().append(true).open(&log).unwrap();
        log.write_all(format!("{}\n", lines.join("\n")).as_bytes())
            .unwrap();
    };
    let before = ["one", "two", "three"];
    print(&before);
    logs.read(before.len());
    events.read(20);
    let leader = group.leader();
    for id in group.ids() {
        let stored_log = group.data(id).join("logs").join(format!("{JOB}.jsonl"));
        eventually(TIMEOUT, "every member to store the lines", || {
            let stored_log = std::fs::read_to_string(&stored_log).ok()?;
            stored_log.contains("\"three\"").then_some(())
        });
    }
    group.kill(leader);
    drop(at_kill);
    // Once steps arrive, the worker has found the new leader. Lines printed earlier may be lost.
    eventually(TIMEOUT, "steps after the failover", || {
        let job = group.cluster.json(&["show", JOB, "--json"]);
        (job["step"].as_u64() > Some(KILL_STEP)).then_some(())
    });
    let after = ["four", "five"];
    print(&after);
    logs.read(after.len());
    let job = group.cluster.json(&["show", JOB, "--json"]);
    assert_eq!(job["state"], "running", "the leader was killed mid-job");
    drop(final_pause);
    assert_eq!(wait.read_to_end(), [format!("job {JOB}: completed")]);

    let text = group.cluster.run_ok(&["logs", JOB, "--events"]);
    let all_events: Vec<&str> = text.lines().collect();
    events.read(all_events.len() - events.received.len());
    assert_eq!(events.received, all_events, "each event once, in order");
    let parsed = all_events
        .iter()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let steps = parsed.filter(|event| event["event"] == "step");
    let steps: Vec<u64> = steps.map(|event| event["step"].as_u64().unwrap()).collect();
    assert_eq!(steps, (1..=STEPS).collect::<Vec<_>>());
    let parse_text = |line: &str| {
        let line: Value = serde_json::from_str(line).unwrap();
        line["text"].as_str().unwrap().to_owned()
    };
    let followed: Vec<String> = logs.received.iter().map(|line| parse_text(line)).collect();
    let printed = [&before[..], &after[..]].concat();
    assert_eq!(followed, printed, "each line once, in order");
    let stored_log = group.cluster.run_ok(&["logs", JOB, "--json"]);
    let stored_log: Vec<String> = stored_log
        .lines()
        .take(printed.len())
        .map(parse_text)
        .collect();
    assert_eq!(stored_log, printed, "the new leader also stores the lines");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn resumed_former_leader_serves_no_stale_reads() {
    let mut group = group();
    let first = group.leader();
    group.signal(first, Signal::STOP);
    let _ = group.leader_other_than(first);
    group.cluster.submit("mlp.toml", &[]);
    let (second, ()) = group.with_stable_leader(|_| {
        // On a retry the member is running, so stop it again.
        group.signal(first, Signal::STOP);
        let _ = group.leader_other_than(first);
        group.signal(first, Signal::CONT);
        // The member may still believe that it is the leader, but confirms that with a quorum
        // before it responds.
        let output = group.run_on_member(first, &["show", JOB, "--json"]);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{stderr}");
        let job: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(job["state"], "queued");
        group.wait_until_applied(&[1, 2, 3]);
    });
    assert_ne!(second, first, "the former leader causes no election");
    group.kill(second);
    let _ = group.leader_other_than(second);
}
