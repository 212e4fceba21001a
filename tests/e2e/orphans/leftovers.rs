//! Tests that no process of a program survives, whichever of its supervisors are killed.

use std::fs;

use muster_tests::{Cluster, Signal, eventually, list_processes};

use super::{BINARY, LONG_ORPHAN_MS, TIMEOUT, kill_daemon, start_daemon};

/// Starts processes that are ever harder to find, and lists them in `pids`. A restart starts none.
const SCRIPT: &str = r#"
[ ! -e pids ] || exec sleep 120
ln -s "${TORCHELASTIC_ERROR_FILE%/*}" errors
sleep 120 & child=$!
detached=$(setsid sleep 120 > /dev/null 2>&1 & echo $!)
cleared=$(setsid env -i sleep 120 > /dev/null & echo $!)
setsid env -i sleep 120 > /dev/null 2>&1 &
sleep 0.02  # Start times have a resolution of 10 ms, and must precede the rank's exit.
echo $$ $child $detached $cleared $! > new; mv new pids; wait
"#;

fn is_running(pid: &str) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|command| !command.is_empty())
}

/// Whether all threads of a process have stopped. They run on for a while after the signal.
fn is_stopped(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    threads.all(|thread| {
        let status = fs::read_to_string(thread.path().join("status"));
        status.is_ok_and(|status| status.contains("State:\tT"))
    })
}

/// Kills the processes that run these subcommands, all at once.
pub(crate) fn kill_supervisors(cluster: &Cluster, victims: &[&str]) {
    let mut processes = list_processes(&cluster.sandbox);
    processes.retain(|(_, line)| victims.iter().any(|victim| line.ends_with(victim)));
    assert!(!processes.is_empty());
    // Stopping them first keeps one from cleaning up after the other. The keeper goes first,
    // because the kernel resumes a stopped process group whose parent dies.
    processes.sort_by_key(|(_, line)| !line.ends_with("keep"));
    for (pid, _) in &processes {
        eventually(TIMEOUT, "a supervisor to stop", || {
            // Repeat the signal, because the kernel resumes a stopped rank when its worker dies.
            cluster.sandbox.kill(*pid, Signal::STOP);
            is_stopped(*pid).then_some(())
        });
    }
    for (pid, _) in &processes {
        cluster.sandbox.kill(*pid, Signal::KILL);
    }
}

fn assert_nothing_survives(victims: &[&str]) {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    let folder = cluster.sandbox.path().join("project");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("run.sh"), SCRIPT).unwrap();
    let job = "name = 'p'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1";
    fs::write(folder.join("job.toml"), job).unwrap();
    let daemon = start_daemon(&mut cluster, "a", LONG_ORPHAN_MS);
    cluster.submit("project/job.toml", &[]);
    let pids = eventually(TIMEOUT, "the program's processes", || {
        fs::read_to_string(folder.join("pids")).ok()
    });
    let pids: Vec<&str> = pids.split_whitespace().collect();
    assert_eq!(pids.len(), 5);
    eventually(TIMEOUT, "all of them to run", || {
        pids.iter().all(|pid| is_running(pid)).then_some(())
    });

    let error_folder = folder.join("errors").canonicalize().unwrap();

    if victims.contains(&"worker") {
        kill_daemon(&mut cluster, daemon);
    }
    kill_supervisors(&cluster, victims);
    if victims.len() == 3 {
        start_daemon(&mut cluster, "a", LONG_ORPHAN_MS);
    }
    eventually(TIMEOUT, "the program's processes to exit", || {
        (!pids.iter().any(|pid| is_running(pid))).then_some(())
    });
    if !victims.contains(&"keep") {
        eventually(TIMEOUT, "the keeper to remove the error folder", || {
            (!error_folder.exists()).then_some(())
        });
    }
}

#[test]
fn keeper_cleans_up_after_its_rank() {
    assert_nothing_survives(&["worker", "rank"]);
}

#[test]
fn rank_cleans_up_after_its_keeper() {
    assert_nothing_survives(&["worker", "keep"]);
}

#[test]
fn worker_cleans_up_after_a_rank_and_its_keeper() {
    assert_nothing_survives(&["rank", "keep"]);
}

#[test]
fn restarted_worker_cleans_up_after_all_three() {
    assert_nothing_survives(&["worker", "rank", "keep"]);
}
