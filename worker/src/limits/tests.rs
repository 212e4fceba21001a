//! Tests against the files of both versions, and against the running kernel where that is permitted.

use std::fs;
use std::process::Stdio;

use tempfile::TempDir;

use super::*;

const LIMIT_BYTES: u64 = 32 << 20;

fn folder_with(files: &[(&str, &str)]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("job")).unwrap();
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
        ("cgroup.subtree_control", "+memory"),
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
            ("job/memory.oom_control", events),
            ("memory.max_usage_in_bytes", peak),
        ]
    };
    let v2 = |all, job| vec![("memory.events", all), ("job/memory.events", job)];
    for (files, expected) in [
        (v1("oom_kill_disable 0\noom_kill 1\n", "33554432\n"), true),
        (v1("oom_kill_disable 0\noom_kill 1\n", "4096\n"), false),
        (v1("oom_kill_disable 0\noom_kill 0\n", "33554432\n"), false),
        (v2("oom 1\noom_kill 1\n", "oom_kill 1\n"), true),
        (v2("oom 0\noom_kill 1\n", "oom_kill 1\n"), false),
        (v2("oom 1\noom_kill 1\n", "oom_kill 0\n"), false),
        (vec![], false),
    ] {
        let folder = folder_with(&files);
        let memory = Some(MemoryLimit {
            folder: folder.path().to_owned(),
            bytes: LIMIT_BYTES,
        });
        let group = RankGroup {
            memory,
            cpu: None,
            unlimited: None,
            polled_memory_bytes: None,
        };
        let exceeded = group.out_of_memory_reason(Subgroup::Job);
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

async fn run_in(group: &RankGroup, subgroup: Subgroup, script: &str) {
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", &format!("(setsid sleep 60 &); {script}")]);
    group.add(subgroup, &mut command).unwrap();
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.status().await.unwrap();
}

#[tokio::test]
async fn kernel_enforces_the_limit_and_no_group_remains() {
    let own_groups = || fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let before = own_groups();
    let limiter = Limiter::new(BaseGroup::Own, false);
    let key = v1::RankKey::default();
    assert_eq!(
        Limiter::new(BaseGroup::Own, true).create(&key, Limits::default(), drop),
        None
    );
    let limits = Limits {
        millicpus: Some(1000),
        memory_bytes: Some(LIMIT_BYTES),
    };
    let mut groups = Vec::new();
    if let Some(group) = limiter.create(&key, Limits::default(), drop) {
        run_in(&group, Subgroup::Job, "true").await;
        let folder = Subgroup::Job.within(group.unlimited.as_ref().unwrap());
        assert!(!hierarchy::pids(&folder).is_empty());
        groups.push(group);
    } else {
        eprintln!("SKIPPED: cannot create a control group on this system");
    }
    groups.extend(limiter.create(&key, limits, |warning| eprintln!("SKIPPED: {warning}")));
    if let Some(group) = groups.iter().find(|group| group.memory.is_some()) {
        for subgroup in [Subgroup::Exec, Subgroup::Job] {
            assert_eq!(group.out_of_memory_reason(subgroup), None);
            // `tail` keeps the whole line in memory. The line ends, in case the limit does not work.
            run_in(group, subgroup, "head -c 268435456 /dev/zero | tail").await;
            assert!(group.out_of_memory_reason(subgroup).is_some());
        }
    }
    for group in &groups {
        limiter.remove(group.clone());
    }
    limiter.finish().await;

    for folder in groups.iter().flat_map(RankGroup::folders) {
        assert!(!folder.parent().unwrap().exists(), "{folder:?}");
    }
    assert_eq!(own_groups(), before);
}
