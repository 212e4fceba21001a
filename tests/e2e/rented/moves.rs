//! A script that moves between machines finds its files as it has left them.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use muster_tests::{Network, S3, Signal, eventually};
use serde_json::json;

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};
use super::outputs::{download, show, submit, wait};

/// Prints the files at each start, and again once it has changed them.
const SCRIPT: &str = r#"
list() { echo "$1" $(find . -mindepth 1 ! -name run.sh ! -name job.toml -printf '%p:%y:%m:%T@:%l\n' | sort); }
echo x >> starts; start=$(wc -l < starts)
list "found $start" | sed 's/ .\/starts[^ ]*//'
case $start in
1) mkdir -p runs/9 runs/10; echo 9 > runs/9/model; echo 10 > runs/10/model; touch -d 2020-01-01 runs/9/model runs/9
   ln -s /etc data; ln -s 10 runs/latest; chmod 600 runs/10/model; chmod 555 runs/9; rm archive.zip ;;
2) chmod 755 runs/9; rm -r runs/9 runs/latest; mkdir runs/latest runs/empty; mv runs/10/model runs/latest/best; ln -s latest/best runs/best ;;
3) exit 0 ;;
esac
list "left $start" | sed 's/ .\/starts[^ ]*//'; sleep 600
"#;

/// Waits for the line that starts with `label`, and returns the rest of it.
fn listing(fleet: &Fleet, label: &str) -> String {
    eventually(TIMEOUT, label, || {
        let log = fleet.cluster.run_ok(&["logs", "p"]);
        let line = log.lines().find_map(|line| line.split_once(label));
        line.map(|(_, files)| files.to_owned())
    })
}

#[test]
fn script_keeps_its_times_modes_links_and_deletions_when_it_moves_and_returns() {
    let test = "script_keeps_its_times_modes_links_and_deletions_when_it_moves_and_returns";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    let project = fleet.disk_of(SUBMITTER).join("project");
    fs::create_dir_all(&project).unwrap();
    let job = "name = 'p'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1";
    for (name, text) in [
        ("job.toml", job),
        ("run.sh", SCRIPT),
        ("archive.zip", "data"),
    ] {
        fs::write(project.join(name), text).unwrap();
    }
    fleet.add_worker("w1");
    fleet.run_on(SUBMITTER, &["submit", "project/job.toml"]);
    let left = listing(&fleet, "left 1");
    fleet.add_worker("w2");
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--wait"]);
    assert_eq!(listing(&fleet, "found 2"), left);

    let left = listing(&fleet, "left 2");
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--undo"]);
    let _ = fleet.cluster.run_ok(&["drain", "w2", "--wait"]);
    assert_eq!(listing(&fleet, "found 3"), left);

    eventually(TIMEOUT, "the job's end", || {
        (show(&fleet)["state"] == "completed").then_some(())
    });
    fleet.run_on(SUBMITTER, &["download", "p", "-o", "saved"]);
    let saved = fleet.disk_of(SUBMITTER).join("saved");
    let entries = muster_storage::archive::list(&saved, |_| false).unwrap();
    let names = Vec::from_iter(entries.iter().map(|(name, _)| name.to_str().unwrap()));
    assert_eq!(
        names,
        [
            "runs",
            "runs/best",
            "runs/latest",
            "runs/latest/best",
            "starts"
        ]
    );
    let model = saved.join("runs/best").metadata().unwrap();
    let described = format!(
        "latest/best:f:600:{}.{:09}",
        model.mtime(),
        model.mtime_nsec()
    );
    assert!(
        left.contains(&described) && model.mode() & 0o777 == 0o600,
        "{left}"
    );
}

/// Follows `printf`. Adds a checkpoint of 4 MB at each start, and keeps the last three.
const ROTATING: &str = "x >> model; n=$(wc -c < model); echo found $n: $(cksum ckpt-* | cksum); \
    head -c 4000000 /dev/urandom > ckpt-$n; rm -f ckpt-$((n - 3)); \
    echo left $n: $(cksum ckpt-* | cksum); sleep 600 #";

/// Moves such a script over six machines. `sizes` returns the size of each archive that outlives them.
fn rotate_checkpoints(
    fleet: &mut Fleet,
    options: &[&str],
    sizes: impl Fn(&Fleet) -> BTreeSet<(String, u64)>,
) {
    fleet.add_worker_with("w1", &["--temporary"]);
    submit(fleet, ROTATING, options);
    let mut stored = BTreeSet::new();
    for start in 1..=5 {
        let left = listing(fleet, &format!("left {start}:"));
        fleet.add_worker_with(&format!("w{}", start + 1), &["--temporary"]);
        let worker = format!("w{start}");
        let _ = fleet.cluster.run_ok(&["drain", &worker, "--wait"]);
        // The next drain would wait until the connection of a vanished worker times out.
        fleet.cluster.network().halt(fleet.cluster.machine(&worker));
        fleet.cluster.wait_for_workers(1);
        assert_eq!(listing(fleet, &format!("found {}:", start + 1)), left);
        let earlier = std::mem::replace(&mut stored, sizes(fleet));
        let sent_bytes: u64 = stored.difference(&earlier).map(|it| it.1).sum();
        assert!((4_000_000..4_100_000).contains(&sent_bytes), "{stored:?}");
    }
    eventually(TIMEOUT, "the first checkpoint to be deleted", || {
        let names = sizes(fleet);
        (!names.iter().any(|it| it.0.contains("outputs-g1-"))).then_some(())
    });
    listing(fleet, "left 6:");
    let _ = fleet.cluster.run_ok(&["hold", "p"]);
    let _ = fleet.cluster.run_ok(&["drain", "w6", "--wait"]);
    fleet.destroy("w6");
    fleet.cluster.wait_for_workers(0);
    assert_eq!(download(fleet), "xxxxxx");
    let saved = fleet.disk_of(SUBMITTER).join("saved");
    let mut summed = Command::new("sh");
    let summed = summed
        .args(["-c", "echo '' $(cksum ckpt-* | cksum)"])
        .current_dir(saved);
    let summed = String::from_utf8(summed.output().unwrap().stdout).unwrap();
    assert_eq!(summed.trim_end(), listing(fleet, "left 6:"));
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn each_move_sends_only_the_new_checkpoint() {
    let Some(network) = Network::enter("each_move_sends_only_the_new_checkpoint") else {
        return;
    };
    rotate_checkpoints(&mut Fleet::new(network, &[]), &[], |fleet| {
        let files = muster_storage::archive::list(&fleet.cluster.data().join("files"), |_| false);
        let files = files.unwrap().into_iter();
        let files = files.map(|(name, it)| (name.display().to_string(), it.len()));
        files.filter(|it| it.0.contains("outputs-")).collect()
    });
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn bucket_gets_only_the_new_checkpoint() {
    let Some(network) = Network::enter("bucket_gets_only_the_new_checkpoint") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    let mut fleet = Fleet::new(network, &[]);
    fleet.cluster.environment.extend(s3.variables());
    fleet.cluster.sandbox.environment = s3.variables();
    let folder = format!("--set=checkpoint.folder={}", s3.url("runs"));
    rotate_checkpoints(&mut fleet, &[&folder], |_| {
        let keys = s3.keys().into_iter().filter(|it| it.contains("outputs-"));
        (keys.map(|key| (key.clone(), s3.get(&key).len() as u64))).collect()
    });
}

#[test]
fn survivor_of_a_shrinking_script_gets_the_files_of_rank_zero() {
    let test = "survivor_of_a_shrinking_script_gets_the_files_of_rank_zero";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    fleet.add_worker("w2");
    fleet.cluster.wait_for_workers(2);
    let script = "''; [ $WORLD_SIZE = 2 ] || exec echo found: $(cat model shard-*); \
        echo of-$RANK > model; echo $RANK > shard-$RANK; echo left $RANK:; sleep 600 #";
    submit(&fleet, script, &["--set=workers.max=2"]);
    for label in ["left 0:", "left 1:"] {
        listing(&fleet, label);
    }
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--wait"]);
    assert_eq!(listing(&fleet, "found:"), " of-0 0 1");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn ranks_that_join_part_and_meet_again_find_the_newest_files() {
    let test = "ranks_that_join_part_and_meet_again_find_the_newest_files";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    // Rank 0 writes `model`, and each rank its own shard.
    let marker = fleet.cluster.sandbox.path().join("phase");
    let script = format!(
        "''; phase=$(cat {}); echo found $phase-$RANK: $(cat model shard-*); \
         [ $RANK != 0 ] || echo m$phase > model; echo s$phase > shard-$RANK; \
         echo left $phase-$RANK:; sleep 600 #",
        marker.display()
    );
    let run_phase = |fleet: &mut Fleet, phase: usize, workers: &[(&str, &str)], old: &[&str]| {
        let _ = fleet.cluster.run_ok(&["hold", "p"]);
        for worker in old {
            let _ = fleet.cluster.run_ok(&["drain", worker, "--wait"]);
        }
        fs::write(&marker, phase.to_string()).unwrap();
        for (name, devices) in workers {
            fleet.add_worker_with(name, &["--devices", devices]);
        }
        eventually(TIMEOUT, "the workers", || {
            let nodes = fleet.cluster.run_ok(&["nodes"]);
            workers.iter().all(|it| nodes.contains(it.0)).then_some(())
        });
        let _ = fleet.cluster.run_ok(&["release", "p"]);
        for rank in 0..2 {
            listing(fleet, &format!("left {phase}-{rank}:"));
        }
    };
    fs::write(&marker, "0").unwrap();
    fleet.add_worker("w1");
    submit(&fleet, &script, &["--set=workers.max=2"]);
    listing(&fleet, "left 0-0:");
    fs::write(&marker, "1").unwrap();
    fleet.add_worker("w2");
    assert_eq!(listing(&fleet, "found 1-1:"), " m0 s0");
    for label in ["left 1-0:", "left 1-1:"] {
        listing(&fleet, label);
    }
    run_phase(&mut fleet, 2, &[("w3", "2")], &["w1", "w2"]);
    assert!(listing(&fleet, "found 2-1:").ends_with(" s1"));
    run_phase(&mut fleet, 3, &[("w4", "1"), ("w5", "1")], &["w3"]);
    fleet.run_on(SUBMITTER, &["download", "p", "-o", "saved"]);
    let saved = fleet.disk_of(SUBMITTER).join("saved");
    let read = |name| fs::read_to_string(saved.join(name)).unwrap();
    assert_eq!(
        ["model", "shard-0", "shard-1"].map(read),
        ["m3\n", "s3\n", "s3\n"]
    );
    run_phase(&mut fleet, 4, &[("w6", "2")], &["w4", "w5"]);
    assert!(listing(&fleet, "found 4-1:").ends_with(" s3"));
}

#[test]
fn script_waits_for_the_machine_whose_files_are_not_stored() {
    let test = "script_waits_for_the_machine_whose_files_are_not_stored";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker_with("w1", &["--max-stored-outputs=1MB"]);
    submit(&fleet, ROTATING, &[]);
    let left = listing(&fleet, "left 1:");
    fleet.add_worker("w2");
    let _ = fleet.cluster.run_ok(&["drain", "w1"]);
    eventually(TIMEOUT, "the job to wait", || {
        let reason = show(&fleet)["reason"].to_string();
        reason.contains("waiting up to 1h for w1").then_some(())
    });
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--undo"]);
    assert_eq!(listing(&fleet, "found 2:"), left);

    // Once that machine is gone, the script gets none of the partial archive, and the log warns.
    listing(&fleet, "left 2:");
    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::TERM);
    assert!(listing(&fleet, "lacks files of its last run").contains("leaves out ckpt-"));
    eventually(TIMEOUT, "the script to start over", || {
        let log = fleet.cluster.run_ok(&["logs", "p"]);
        (log.matches("found 1:").count() == 2).then_some(())
    });
}

#[test]
#[ignore = "waits a minute for the next attempt"]
fn failed_store_of_a_suspended_script_is_repeated() {
    let Some(network) = Network::enter("failed_store_of_a_suspended_script_is_repeated") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    let script = ROTATING.replace("x >> model;", "x >> model; truncate -s 30M large;");
    submit(&fleet, &script, &[]);
    let left = listing(&fleet, "left 1:");
    // The store has room for the first part only.
    let store = fleet.on_disk("worker/files").display().to_string();
    let mount = |options: &str| {
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", options, "small", &store]);
        let machine = fleet.cluster.machine("w1");
        let status = fleet
            .cluster
            .network()
            .command_on(machine, &command)
            .status();
        assert!(status.unwrap().success());
    };
    mount("size=10m");
    let _ = fleet.cluster.run_ok(&["hold", "p"]);
    listing(&fleet, "not all outputs on w1 are stored");
    mount("remount,size=100m");
    eventually(TIMEOUT, "the second attempt", || {
        show(&fleet)["outputs"][0]["file"].is_string().then_some(())
    });
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--wait"]);
    fleet.destroy("w1");
    fleet.add_worker("w2");
    let _ = fleet.cluster.run_ok(&["release", "p"]);
    assert_eq!(listing(&fleet, "found 2:"), left);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn outputs_that_would_fill_the_coordinators_disk_stay_on_their_worker() {
    let test = "outputs_that_would_fill_the_coordinators_disk_stay_on_their_worker";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.cluster.kill_coordinator();
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", "size=400m,mode=700", "small"]);
    let coordinator = fleet.cluster.machine("coordinator");
    let mut mount =
        (fleet.cluster.network()).command_on(coordinator, mount.arg(fleet.cluster.data()));
    assert!(mount.status().unwrap().success());
    fleet.cluster.start_coordinator();
    fleet.add_worker("w1");
    submit(&fleet, "''; truncate -s 100M a b c d; printf large", &[]);
    assert!(wait(&fleet).contains("stored only on w1"));
    let output = fleet.cluster.run(&["drain", "w1", "--wait"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        error.contains("the coordinators have no room"),
        "{output:?}"
    );
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--undo"]);

    submit(&fleet, "small", &["--set=name=next"]);
    let _ = fleet.cluster.run_ok(&["wait", "next"]);
    let next = fleet.cluster.json(&["show", "next", "--json"]);
    assert_eq!(
        next["outputs"][0]["holders"],
        json!(["(coordinators)", "w1"])
    );
    assert_eq!(show(&fleet)["outputs"][0]["holders"], json!(["w1"]));
    assert_eq!(download(&fleet), "large");

    let mut grow = Command::new("mount");
    grow.args(["-o", "remount,size=2g"])
        .arg(fleet.cluster.data());
    let grown = fleet
        .cluster
        .network()
        .command_on(coordinator, &grow)
        .status();
    assert!(grown.unwrap().success());
    eventually(TIMEOUT, "the second copy", || {
        (show(&fleet)["outputs"][0]["holders"] == json!(["(coordinators)", "w1"])).then_some(())
    });
}

#[test]
#[ignore = "sends its files over a slow link for half a minute"]
fn hand_over_lasts_as_long_as_it_makes_progress() {
    let Some(network) = Network::enter("hand_over_lasts_as_long_as_it_makes_progress") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    submit(&fleet, ROTATING, &[]);
    let left = listing(&fleet, "left 1:");
    let mut limit = Command::new("tc");
    limit.args("qdisc add dev eth0 root tbf rate 1mbit burst 16kb latency 200ms".split(' '));
    let mut limit = (fleet.cluster.network()).command_on(fleet.cluster.machine("w1"), &limit);
    assert!(limit.status().unwrap().success());
    let pid = fleet.pid("w1");
    fleet.cluster.sandbox.kill(pid, Signal::TERM);
    let worker = fleet.cluster.children.iter_mut().find(|it| it.id() == pid);
    assert!(worker.unwrap().wait().unwrap().success());
    fleet.destroy("w1");
    fleet.add_worker("w2");
    assert_eq!(listing(&fleet, "found 2:"), left);
}
