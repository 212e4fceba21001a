//! Misconfigured Raft groups of coordinators. Each mistake produces one actionable error message
//! and leaves the disk unchanged.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use muster_tests::{Group, Sandbox, eventually};

fn group() -> Group {
    Group::new(env!("CARGO_BIN_EXE_muster"), 3)
}

/// Returns the path and contents of every file under a directory.
fn read_files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut contents = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap().flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else {
                contents.insert(path.display().to_string(), fs::read(&path).unwrap());
            }
        }
    }
    contents
}

/// Checks that a command failed with one error message that contains all of `fragments`.
#[track_caller]
fn assert_fails_with(output: &Output, code: i32, fragments: &[&str]) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{fragments:?}\n{stderr}");
    assert!(
        output.stdout.is_empty(),
        "{fragments:?}: the coordinator started"
    );
    for fragment in fragments {
        assert!(
            stderr.contains(fragment),
            "{fragment:?} is missing:\n{stderr}"
        );
    }
    let errors = stderr.lines().filter(|line| line.starts_with("error:"));
    assert_eq!(errors.count(), 1, "expected one message:\n{stderr}");
    assert!(!stderr.contains("panicked"), "{stderr}");
}

/// Returns a coordinator command with these arguments and a data directory that does not exist.
fn coordinator_command(sandbox: &Sandbox, arguments: &[&str]) -> Command {
    let mut command = sandbox.muster();
    command
        .args(["coordinator", "--listen", "127.0.0.1:0", "--data"])
        .arg(sandbox.path().join("data"))
        .args(arguments);
    command
}

#[test]
fn invalid_peer_lists_are_rejected_before_anything_is_written() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let three_peers = "1=a:1,2=b:1,3=c:1";
    let cases: [(&[&str], &[&str]); 9] = [
        (
            &["--id", "1", "--peers", "1=a:1,1=b:1,2=c:1"],
            &[
                "a:1 and b:1 are both member 1",
                "member numbers must be unique",
            ],
        ),
        (&["--peers", three_peers], &["--peers needs --id"]),
        (
            &["--id", "4", "--peers", three_peers],
            &["does not include member 4", "including this one"],
        ),
        (
            &["--id", "1", "--peers", "1=a:1,2=b:1"],
            &["--peers has 2 members", "1, 3 or 5"],
        ),
        (
            &["--id", "1", "--peers", "1=a:1,2=b:1,3=c:1,4=d:1"],
            &["--peers has 4 members"],
        ),
        (
            &["--id", "1", "--peers", "1=a:1,2=b:1,3=c"],
            &["--peers", "missing port"],
        ),
        (
            &["--id", "1", "--peers", "a:1,b:1,c:1"],
            &["expected NUMBER=HOST:PORT"],
        ),
        (&["--id", "0"], &["--id", "1.."]),
        (
            &["--join", "127.0.0.1:1"],
            &["--id is missing", "muster coordinator add"],
        ),
    ];
    for (arguments, fragments) in cases {
        let output = coordinator_command(&sandbox, arguments).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        for fragment in fragments {
            assert!(
                stderr.contains(fragment),
                "{fragment:?} is missing:\n{stderr}"
            );
        }
        assert!(!sandbox.path().join("data").exists(), "{arguments:?}");
    }
}

#[test]
fn member_started_with_wrong_identity_is_rejected() {
    let mut group = group();
    let _ = group.leader();
    group.kill(1);
    let data = group.data(1);
    let before = read_files(&data);
    let start_with_identity = |id: &str, peers: &str| {
        let mut command = group.cluster.sandbox.muster();
        command.args(["coordinator", "--listen", group.address(1), "--data"]);
        command.arg(&data).args(["--id", id, "--peers", peers]);
        command.output().unwrap()
    };
    let peers = [1, 2, 3].map(|id| format!("{id}={}", group.address(id)));
    let output = start_with_identity("2", &peers.join(","));
    assert_fails_with(&output, 2, &["--id 2", "belongs to member 1", "omit --id"]);
    let others = [&peers[0], "2=127.0.0.1:1", &peers[2]].join(",");
    let output = start_with_identity("1", &others);
    assert_fails_with(
        &output,
        2,
        &[
            "does not match the founding members",
            "--moved",
            "coordinator add",
        ],
    );

    let file = data.join("identity.json");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("\"format\": 1", "\"format\": 2")).unwrap();
    let output = group.command(1).output().unwrap();
    assert_fails_with(
        &output,
        2,
        &["identity.json", "format 2", "use the version that wrote it"],
    );
    fs::write(&file, &text[..text.len() / 2]).unwrap();
    let output = group.command(1).output().unwrap();
    assert_fails_with(&output, 2, &["identity.json", "replace this member"]);
    fs::remove_file(&file).unwrap();
    let output = group.command(1).output().unwrap();
    assert_fails_with(&output, 2, &["identity.json is missing"]);
    fs::write(&file, &text).unwrap();

    let after = read_files(&data);
    let identity = |files: &BTreeMap<String, Vec<u8>>| {
        let entry = files
            .iter()
            .find(|(name, _)| name.ends_with("identity.json"));
        entry.map(|(_, bytes)| bytes.clone())
    };
    assert_eq!(identity(&before), identity(&after));
    // The rejected starts left the member's stored data intact.
    group.start(1);
    group.wait_until_applied(&[1, 2, 3]);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn unknown_member_that_joins_gets_instructions() {
    let group = group();
    // No process listens on this port.
    let unreachable = "127.0.0.1:1";
    let cases: [(&str, &[&str]); 2] = [
        (
            group.address(1),
            &[
                "member 7 does not belong to the group",
                "muster coordinator add 127.0.0.1:0 --id 7",
            ],
        ),
        (unreachable, &[unreachable, "Connection refused"]),
    ];
    // Each command retries for a while, so run them concurrently.
    let join_all = || {
        std::thread::scope(|scope| {
            for (join, fragments) in cases {
                scope.spawn(move || {
                    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
                    let mut command = coordinator_command(&sandbox, &["--id", "7", "--join", join]);
                    assert_fails_with(&command.output().unwrap(), 2, fragments);
                    assert!(!sandbox.path().join("data").exists());
                });
            }
        });
    };
    let _ = group.with_stable_leader(|_| join_all());
    assert_eq!(
        group.status().unwrap()["members"].as_array().unwrap().len(),
        3
    );
}

#[test]
fn member_with_different_peers_exits() {
    let group = group();
    group.wait_until_applied(&[1, 2, 3]);
    let start_member = || {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        let address = group.free_address();
        let peers = [
            format!("1={}", group.address(1)),
            format!("2={}", group.address(2)),
            format!("3={address}"),
        ];
        let mut command = sandbox.muster();
        command.args(["coordinator", "--id", "3", "--peers", &peers.join(",")]);
        command.arg("--data").arg(sandbox.path().join("data"));
        let output = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("--peers differ"), "{stderr}");
    };
    let _ = group.with_stable_leader(|_| start_member());
}

#[test]
fn minority_rejects_membership_changes() {
    let mut group = group();
    let leader = group.leader();
    group.wait_until_applied(&[1, 2, 3]);
    let others: Vec<u64> = group.ids().into_iter().filter(|id| *id != leader).collect();
    for id in &others {
        group.kill(*id);
    }
    // While the member believes that it is the leader, it accepts changes and may commit them
    // later.
    eventually(Duration::from_secs(60), "the leader to step down", || {
        let status = group.run_on_member(leader, &["coordinator", "status"]);
        let status = String::from_utf8(status.stdout).unwrap();
        status.contains(": no leader,").then_some(())
    });
    let dead_id = others[0].to_string();
    let commands = [
        &["coordinator", "remove", &dead_id[..]][..],
        &["coordinator", "add", "127.0.0.1:4699"],
        &["coordinator", "transfer", &dead_id],
        &["submit", "mlp.toml"],
    ];
    // Each command retries for a while, so run them concurrently.
    std::thread::scope(|scope| {
        let group = &group;
        for arguments in commands {
            scope.spawn(move || {
                let output = group.run_expecting_rejection(leader, 5, arguments);
                assert_fails_with(&output, 2, &["majority"]);
            });
        }
    });
    for id in &others {
        group.start(*id);
    }
    group.wait_until_applied(&[1, 2, 3]);
    let status = group.status().unwrap();
    let members = status["members"].as_array().unwrap().iter();
    let ids: Vec<u64> = members
        .map(|member| member["id"].as_u64().unwrap())
        .collect();
    assert_eq!(ids, [1, 2, 3], "{status:#}");
}

#[test]
fn restore_rejects_invalid_backup_and_nonempty_directory() {
    let group = Group::new(env!("CARGO_BIN_EXE_muster"), 1);
    group.cluster.submit("mlp.toml", &[]);
    let folder = group.cluster.sandbox.path().join("backup");
    let backup = folder.display().to_string();
    let _ = group.cluster.run_ok(&["coordinator", "backup", &backup]);
    let restore = |data: &Path, arguments: &[&str]| {
        let mut command = group.cluster.sandbox.muster();
        command.args(["coordinator", "restore", &backup, "--data"]);
        command.arg(data).args(arguments).output().unwrap()
    };
    let used_dir = group.data(1);
    assert_fails_with(&restore(&used_dir, &[]), 2, &["the directory is not empty"]);
    let new_dir = group.cluster.sandbox.path().join("new");
    let two_members = ["--id", "1", "--peers", "1=a:1,2=b:1"];
    assert_fails_with(&restore(&new_dir, &two_members), 2, &["1, 3 or 5"]);
    assert!(!new_dir.exists(), "no files are written");
    let metadata_file = folder.join("backup.json");
    let text = fs::read_to_string(&metadata_file).unwrap();
    fs::write(&metadata_file, text.replace("\"format\":1", "\"format\":2")).unwrap();
    assert_fails_with(&restore(&new_dir, &[]), 2, &["backup.json", "format 2"]);
    fs::write(&metadata_file, &text).unwrap();
    let snapshot = folder.join("snapshot");
    let bytes = fs::read(&snapshot).unwrap();
    fs::write(&snapshot, &bytes[..bytes.len() / 2]).unwrap();
    assert_fails_with(
        &restore(&new_dir, &[]),
        2,
        &[
            "snapshot",
            "expected a backup written by `muster coordinator backup`",
        ],
    );
    assert!(!new_dir.exists(), "no files are written");
}
