//! The end of a job's log: `--tail`, alone and with `--follow`.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use muster_tests::eventually;

use super::{TIMEOUT, UNTIL_ENDED, cluster_with_slots, end_script, queue_script, run_ok};

#[test]
fn tail_prints_the_last_lines_and_follow_continues_from_them() {
    let cluster = cluster_with_slots(2);
    // Rank 1's lines are further from the end than the first read reaches.
    let code = format!(
        "if [ $RANK = 1 ]; then seq 3; else until [ -e go.exit ]; do sleep 0.05; done; \
         seq 1500; ({UNTIL_ENDED}); echo last; fi"
    );
    queue_script(
        &cluster,
        "j",
        &code,
        "--set workers.min=2 --set workers.max=2",
    );
    let wait_for_line = |rank: u32, end: &str| {
        eventually(TIMEOUT, "the rank's output", || {
            let tail = run_ok(&cluster, &format!("logs j --rank {rank} --tail 1"));
            tail.trim_end().ends_with(end).then_some(())
        });
    };
    wait_for_line(1, "] 3");
    end_script(&cluster, "go", 0);
    wait_for_line(0, "] 1500");

    let mut command = cluster.sandbox.muster();
    command.args("logs j --follow --tail 1 --rank 0 --coordinator".split(' '));
    let mut follower = command
        .arg(&cluster.address)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "[rank 0] 1500");
    end_script(&cluster, "j", 0);
    assert_eq!(lines.next().unwrap(), "[rank 0] last");
    run_ok(&cluster, "wait j");

    for options in ["", "--rank 1", "--json", "--events"] {
        let all = run_ok(&cluster, &format!("logs j {options}"));
        let all = Vec::from_iter(all.lines());
        for count in [0, 2, 1200, usize::MAX] {
            let tail = run_ok(&cluster, &format!("logs j {options} --tail {count}"));
            let expected = &all[all.len().saturating_sub(count)..];
            assert_eq!(Vec::from_iter(tail.lines()), expected, "{options} {count}");
        }
    }
    // The follower waits for the job's next submission.
    assert!(follower.try_wait().unwrap().is_none());
    follower.kill().unwrap();
    follower.wait().unwrap();
}
