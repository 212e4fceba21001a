//! A manually started group of three coordinators: leadership, membership changes, backups, and the
//! output of waiting commands during a failover.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use muster_tests::{Failpoints, Group, Signal, eventually, leader_of};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(120);
const JOB: &str = "digits-mlp";
const STEPS: u64 = 300;

/// The step after which the leader is killed. `LAST` holds the job until the test is done.
const KILL_STEP: u64 = 60;
const LAST: u64 = 250;

fn group() -> Group {
    Group::new(env!("CARGO_BIN_EXE_muster"), 3)
}

fn steps() -> String {
    format!("train.steps={STEPS}")
}

fn member(status: &Value, id: u64) -> Option<Value> {
    let mut members = status["members"].as_array()?.iter();
    members.find(|member| member["id"] == id).cloned()
}

/// Waits until all members follow one leader and have its entire log. Returns the leader and the
/// group status.
fn settled(group: &Group) -> (u64, Value) {
    eventually(DEADLINE, "all members to follow one leader", || {
        let status = group.status()?;
        let leader = leader_of(&status)?["id"].as_u64()?;
        let is_settled = |id: u64| {
            let one = member(&status, id)?;
            let role = if id == leader { "leader" } else { "follower" };
            let is_match = one["role"] == role && one["term"] == status["term"];
            (is_match && one["lag"] == 0).then_some(())
        };
        group.ids().into_iter().try_for_each(is_settled)?;
        Some((leader, status))
    })
}

#[test]
fn status_shows_leader_and_member_health() {
    let mut group = group();
    let (leader, status) = settled(&group);
    let seen = leader_of(&status).unwrap();
    assert_eq!(seen["pid"], group.pid(leader), "{status:#}");
    assert!(seen["elected_why"].as_str() > Some(""), "{status:#}");
    for id in group.ids() {
        let one = member(&status, id).unwrap();
        assert_eq!(one["address"], group.address(id));
        assert_eq!(one["kind"], "voter");
        assert!(one["num_syncs"].as_u64() > Some(0), "{status:#}");
    }
    // Retry, because a member that stalls for a second is shown as unresponsive.
    let text_of = |group: &Group, num_silent: usize| {
        eventually(DEADLINE, "the text status to show the leader", || {
            let status = || group.cluster.run(&["coordinator", "status"]);
            let (leader, status) = group.under_one_leader(|_| status());
            let text = String::from_utf8(status.stdout).unwrap();
            let num_reported = text.matches("not respond").count();
            let code = if num_reported > 0 { 3 } else { 0 };
            assert_eq!(status.status.code(), Some(code), "{text}");
            let is_expected = text.contains(&format!("member {leader} is the leader"))
                && num_reported == num_silent;
            is_expected.then_some(text)
        })
    };
    let _ = text_of(&group, 0);

    let dead = group.ids().into_iter().find(|id| *id != leader).unwrap();
    group.kill(dead);
    let text = text_of(&group, 1);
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
    let (second, output, why) = eventually(DEADLINE, "the target to become leader", || {
        let second = group.leader() % 3 + 1;
        let output = transfer(&group, second);
        let status = group.status()?;
        let leader = leader_of(&status)?;
        let is_done = output.status.success() && leader["id"] == second;
        let why = leader["elected_why"].as_str()?.to_owned();
        is_done.then_some((second, output, why))
    });
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("is now the leader"), "{text}");
    assert!(why.contains("transferred leadership"), "{why}");

    let third = second % 3 + 1;
    group.kill(third);
    let refused = |(_, output): (u64, Output), words: &str| {
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(words), "{stderr}");
    };
    let to_dead = group.under_one_leader(|_| transfer(&group, third));
    refused(to_dead, "did not become the leader");
    let to_itself = group.under_one_leader(|leader| transfer(&group, leader));
    refused(to_itself, "is already the leader");
    let to_unknown = group.under_one_leader(|_| transfer(&group, 9));
    refused(to_unknown, "its voters are 1, 2, 3");
}

/// Changes the group's membership, retrying if the contacted member has just lost leadership.
#[track_caller]
fn change(group: &Group, arguments: &[&str]) -> String {
    let arguments = [&["coordinator"][..], arguments].concat();
    eventually(DEADLINE, "a membership change", || {
        let output = group.cluster.run(&arguments);
        let stderr = String::from_utf8(output.stderr).unwrap();
        let transient = [
            "try again",
            "did not respond within",
            "no coordinator responded",
        ];
        let is_too_soon = transient.map(|words| stderr.contains(words));
        let is_done = output.status.success();
        assert!(is_done || is_too_soon.contains(&true), "{stderr}");
        is_done.then(|| String::from_utf8(output.stdout).unwrap())
    })
}

#[test]
fn member_is_replaced_while_a_job_runs() {
    let (mut group, failpoints) = (group(), Failpoints::new());
    group.cluster.use_failpoints(&failpoints);
    group.cluster.start_worker("a", 1);
    let last = failpoints.hold_at(0, LAST);
    let sets = [&steps()[..], "workers.max=1"];
    group.cluster.submit("mlp.toml", &sets);
    let leader = group.leader();
    group.wait_until_applied(&[1, 2, 3]);
    let gone = leader % 3 + 1;
    group.kill(gone);

    let address = group.free_address();
    let output = change(&group, &["add", &address]);
    assert!(output.contains("member 4"), "{output}");
    // The responding member may learn of the change later than the leader.
    let member_4 = |group: &Group| member(&group.status()?, 4);
    let new = eventually(DEADLINE, "the new member", || member_4(&group));
    assert_eq!(new["kind"], "learner", "{new:#}");
    group.expect(4, &address);
    group.start(4);
    eventually(DEADLINE, "the new member to become a voter", || {
        (member_4(&group)?["kind"] == "voter").then_some(())
    });
    let output = change(&group, &["remove", &gone.to_string()]);
    assert!(output.contains("3 voters"), "{output}");
    let kept: Vec<u64> = group.ids().into_iter().filter(|id| *id != gone).collect();
    eventually(DEADLINE, "a group without the removed member", || {
        let status = group.status()?;
        let members = status["members"].as_array()?.iter();
        let members: Vec<u64> = members.filter_map(|one| one["id"].as_u64()).collect();
        (members == kept).then_some(())
    });

    // The new member's vote is needed for a majority of two out of three.
    group.kill(leader);
    drop(last);
    assert!(group.cluster.text(&["wait", JOB]).contains("completed"));
    let job = group.cluster.json(&["show", JOB, "--json"]);
    assert_eq!(job["worlds"].as_array().unwrap().len(), 1, "{job:#}");
    // The old leader rejoins the same group.
    group.start(leader);
    group.wait_until_applied(&kept);
}

#[test]
fn backup_of_running_group_restores_into_new_groups() {
    let mut group = group();
    group.cluster.start_worker("a", 2);
    group.cluster.submit("mlp.toml", &["train.epochs=4"]);
    assert!(group.cluster.text(&["wait", JOB]).contains("completed"));
    let other = ["name=\"waits\"", "workers.min=8", "workers.max=8"];
    group.cluster.submit("mlp.toml", &other);
    let job = |group: &Group| group.cluster.json(&["show", JOB, "--json"]);
    let events = |group: &Group| group.cluster.text(&["logs", JOB, "--events"]);
    let ledger = |group: &Group| group.cluster.text(&["ledger", JOB, "--json"]);
    let backup = group.cluster.sandbox.path().join("backup");
    let backup = backup.display().to_string();
    let output = group.cluster.text(&["coordinator", "backup", &backup]);
    assert!(
        output.contains("backed up the log through entry"),
        "{output}"
    );
    let before = (job(&group), events(&group), ledger(&group));
    let again = group.cluster.run(&["coordinator", "backup", &backup]);
    assert_eq!(
        again.status.code(),
        Some(2),
        "an existing backup is not overwritten"
    );
    for id in group.ids() {
        group.kill(id);
    }

    for number in [3, 1] {
        let mut new = Group::addressed(env!("CARGO_BIN_EXE_muster"), number);
        for id in new.ids() {
            let restored = new.restore(id, &backup);
            assert!(restored.contains("2 jobs"), "{restored}");
        }
        new.start_all();
        let leader = new.leader();
        assert_eq!((job(&new), events(&new), ledger(&new)), before, "{number}");
        let verified = new.cluster.text(&["ledger", JOB, "--verify"]);
        assert!(verified.contains("verified up to step"), "{verified}");
        let waits = new.cluster.json(&["show", "waits", "--json"]);
        assert_eq!(waits["state"], "queued", "{waits:#}");
        // The restored group is fully functional: it accepts jobs and survives a leader failure.
        new.cluster.start_worker("b", 2);
        new.cluster
            .submit("mlp.toml", &["name=\"new\"", "train.epochs=4"]);
        if number == 3 {
            new.kill(leader);
        }
        assert!(new.cluster.text(&["wait", "new"]).contains("completed"));
    }
}

/// A running command whose output is read line by line.
struct Lines {
    child: Child,
    lines: mpsc::Receiver<String>,
    seen: Vec<String>,
}

impl Lines {
    fn of(command: &mut Command) -> Self {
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
        let seen = Vec::new();
        Self { child, lines, seen }
    }

    /// Reads `num` more lines.
    #[track_caller]
    fn read(&mut self, num: usize) {
        for _ in 0..num {
            let line = self.lines.recv_timeout(DEADLINE);
            self.seen.push(line.expect("another line"));
        }
    }

    /// Reads until the command exits, and returns all lines.
    fn rest(mut self) -> Vec<String> {
        let status = eventually(DEADLINE, "the command to exit", || {
            self.child.try_wait().unwrap()
        });
        assert!(status.success(), "{status}");
        self.seen.extend(self.lines.iter());
        std::mem::take(&mut self.seen)
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        // The command may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn job_followers_miss_nothing_during_failover() {
    let (mut group, failpoints) = (group(), Failpoints::new());
    group.cluster.use_failpoints(&failpoints);
    group.cluster.start_worker("a", 1);
    // Hold the job where the leader is killed, and again near the end until the test is done.
    let [at_kill, last] = [KILL_STEP, LAST].map(|step| failpoints.hold_at(0, step));
    // Avoid checkpoints during the failover: a rank logs a line when a commit is delayed.
    let sets = [&steps()[..], "workers.max=1", "checkpoint.every_steps=1500"];
    group.cluster.submit("mlp.toml", &sets);
    let follow = |arguments: &[&str]| {
        let mut command = group.cluster.sandbox.muster();
        command.args(arguments);
        Lines::of(command.args(["--coordinator", &group.cluster.address]))
    };
    let mut logs = follow(&["logs", JOB, "--follow", "--json"]);
    let mut events = follow(&["logs", JOB, "--follow", "--events"]);
    let wait = follow(&["wait", JOB]);
    // Ranks print little, so append lines to the rank's log to simulate output.
    let log = group.cluster.log_of_first_process("a");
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
        let kept = group.data(id).join("logs").join(format!("{JOB}.jsonl"));
        eventually(DEADLINE, "every member to store the lines", || {
            let kept = std::fs::read_to_string(&kept).ok()?;
            kept.contains("\"three\"").then_some(())
        });
    }
    group.kill(leader);
    drop(at_kill);
    // Once steps arrive, the worker has found the new leader. Lines printed earlier may be lost.
    eventually(DEADLINE, "steps after the failover", || {
        let job = group.cluster.json(&["show", JOB, "--json"]);
        (job["step"].as_u64() > Some(KILL_STEP)).then_some(())
    });
    let after = ["four", "five"];
    print(&after);
    logs.read(after.len());
    let job = group.cluster.json(&["show", JOB, "--json"]);
    assert_eq!(job["state"], "running", "the leader was killed mid-job");
    drop(last);
    assert_eq!(wait.rest(), [format!("job {JOB}: completed")]);

    let text = group.cluster.text(&["logs", JOB, "--events"]);
    let all: Vec<&str> = text.lines().collect();
    events.read(all.len() - events.seen.len());
    assert_eq!(events.seen, all, "each event once, in order");
    let parsed = all
        .iter()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let steps = parsed.filter(|event| event["event"] == "step");
    let steps: Vec<u64> = steps.map(|event| event["step"].as_u64().unwrap()).collect();
    assert_eq!(steps, (1..=STEPS).collect::<Vec<_>>());
    let text_of = |line: &str| {
        let line: Value = serde_json::from_str(line).unwrap();
        line["text"].as_str().unwrap().to_owned()
    };
    let followed: Vec<String> = logs.seen.iter().map(|line| text_of(line)).collect();
    let printed = [&before[..], &after[..]].concat();
    assert_eq!(followed, printed, "each line once, in order");
    let kept = group.cluster.text(&["logs", JOB, "--json"]);
    let kept: Vec<String> = kept.lines().take(printed.len()).map(text_of).collect();
    assert_eq!(kept, printed, "the new leader also stores the lines");
}

#[test]
fn resumed_former_leader_serves_no_stale_reads() {
    let mut group = group();
    let first = group.leader();
    group.signal(first, Signal::STOP);
    let _ = group.leader_other_than(first);
    group.cluster.submit("mlp.toml", &[]);
    let (second, ()) = group.under_one_leader(|_| {
        // On a retry the member is running, so stop it again.
        group.signal(first, Signal::STOP);
        let _ = group.leader_other_than(first);
        group.signal(first, Signal::CONT);
        // The member may still believe that it is the leader, but checks with a majority before it
        // responds.
        let seen = group.at_member(first, &["show", JOB, "--json"]);
        let stderr = String::from_utf8(seen.stderr).unwrap();
        assert!(seen.status.success(), "{stderr}");
        let job: Value = serde_json::from_slice(&seen.stdout).unwrap();
        assert_eq!(job["state"], "queued");
        group.wait_until_applied(&[1, 2, 3]);
    });
    assert_ne!(second, first, "the former leader causes no election");
    group.kill(second);
    let _ = group.leader_other_than(second);
}
