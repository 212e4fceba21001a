//! Tests against the files of both versions, and against the running kernel where that is permitted.

use std::fs;
use std::process::Stdio;

use tempfile::TempDir;

use super::*;

const LIMIT_BYTES: u64 = 32 << 20;

fn folder_with(files: &[(&str, &str)]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(folder.path().join(name), text).unwrap();
    }
    folder
}

#[test]
fn limits_are_written_with_and_without_swap_accounting() {
    let v1 = [
        ("cpu.shares", "1500"),
        ("cpu.cfs_period_us", "100000"),
        ("cpu.cfs_quota_us", "150000"),
        ("memory.limit_in_bytes", "33554432"),
    ];
    let v2 = [
        ("cpu.weight", "150"),
        ("cpu.max", "150000 100000"),
        ("memory.max", "33554432"),
    ];
    for (version, files, swap) in [
        (
            Version::V1,
            &v1[..],
            Some(("memory.memsw.limit_in_bytes", "33554432")),
        ),
        (Version::V1, &v1[..], Some(("memory.swappiness", "0"))),
        (Version::V2, &v2[..], Some(("memory.swap.max", "0"))),
        (Version::V2, &v2[..], None),
    ] {
        let files = || files.iter().copied().chain(swap);
        let folder = folder_with(&files().map(|(name, _)| (name, "")).collect::<Vec<_>>());
        limit_memory(version, folder.path(), LIMIT_BYTES).unwrap();
        limit_cpu(version, folder.path(), 1500).unwrap();
        for (name, expected) in files() {
            let text = fs::read_to_string(folder.path().join(name)).unwrap();
            assert_eq!(text, expected, "{name}");
        }
    }
}

#[test]
fn only_a_kill_at_the_groups_own_limit_counts_against_the_job() {
    let v1 = |events, peak| {
        vec![
            ("memory.oom_control", events),
            ("memory.max_usage_in_bytes", peak),
        ]
    };
    for (files, expected) in [
        (v1("oom_kill_disable 0\noom_kill 1\n", "33554432\n"), true),
        (v1("oom_kill_disable 0\noom_kill 1\n", "4096\n"), false),
        (v1("oom_kill_disable 0\noom_kill 0\n", "33554432\n"), false),
        (vec![("memory.events", "max 9\noom 1\noom_kill 1\n")], true),
        (vec![("memory.events", "max 9\noom 0\noom_kill 1\n")], false),
        (vec![], false),
    ] {
        let folder = folder_with(&files);
        let memory = Some(MemoryLimit {
            folder: folder.path().to_owned(),
            bytes: LIMIT_BYTES,
        });
        let exceeded = RankGroup { memory, cpu: None }.exceeded_memory_bytes();
        assert_eq!(exceeded.is_some(), expected, "{files:?}");
    }
}

#[test]
fn threads_fit_within_the_cpu_request() {
    let threads = |millicpus| {
        Limits {
            millicpus,
            memory_bytes: None,
        }
        .num_threads()
    };
    assert_eq!(
        [None, Some(500), Some(2500)].map(threads),
        [None, Some(1), Some(2)]
    );
}

#[tokio::test]
async fn kernel_enforces_the_limit_and_no_group_remains() {
    let own_groups = || fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let before = own_groups();
    let (limiter, key) = (Limiter::default(), v1::RankKey::default());
    assert_eq!(limiter.create(&key, Limits::default(), drop), None);
    let limits = Limits {
        millicpus: Some(1000),
        memory_bytes: Some(LIMIT_BYTES),
    };
    let Some(group) = limiter.create(&key, limits, |warning| eprintln!("{warning}")) else {
        eprintln!("SKIPPED: cannot create control groups on this system");
        return;
    };
    let mut command = tokio::process::Command::new("sh");
    // `tail` keeps the whole line in memory. The line ends, in case the limit does not work.
    command.args([
        "-c",
        "(setsid sleep 60 &); head -c 268435456 /dev/zero | tail",
    ]);
    group.add(&mut command).unwrap();
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.status().await.unwrap();
    let exceeded = group.exceeded_memory_bytes();
    limiter.remove(group.clone());
    limiter.finish().await;

    assert_eq!(exceeded, group.memory.as_ref().map(|_| LIMIT_BYTES));
    for folder in group.folders() {
        assert!(!folder.parent().unwrap().exists(), "{folder:?}");
    }
    assert_eq!(own_groups(), before);
}
