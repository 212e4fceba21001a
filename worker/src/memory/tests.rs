//! Tests of memory limits and OOM detection against fake `/proc` and cgroup files.

use std::fs;

use super::oom::{OomCounter, describe, resident_bytes};
use super::*;

const MIB: u64 = 1 << 20;

/// A fake machine with 8 GiB of memory, 6 GiB of it available, and the given cgroup files.
struct FakeMachine {
    folder: tempfile::TempDir,
}

impl FakeMachine {
    fn new(cgroup: &str, mount: &str, files: &[(&str, &str)]) -> Self {
        let machine = Self {
            folder: tempfile::tempdir().unwrap(),
        };
        let groups = machine.folder.path().join("groups");
        let mount = mount.replace("MOUNT", groups.to_str().unwrap());
        machine.write("proc/self/cgroup", cgroup);
        machine.write("proc/self/mountinfo", &mount);
        machine.write(
            "proc/meminfo",
            "MemTotal:        8388608 kB\nMemFree: 1 kB\nMemAvailable:    6291456 kB\n",
        );
        machine.write("proc/vmstat", "oom_kill 7\n");
        for (name, text) in files {
            machine.write(&format!("groups/{name}"), text);
        }
        machine
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn proc(&self) -> PathBuf {
        self.folder.path().join("proc")
    }

    /// Returns the total and available memory in MiB, and the path of the limiting group.
    fn memory(&self) -> (u64, u64, String) {
        let Memory {
            total_bytes,
            available_bytes,
            limit,
        } = Memory::from_proc(&self.proc());
        let groups = self.folder.path().join("groups");
        let name = limit.map(|limit| {
            let inner = limit.group.strip_prefix(&groups).unwrap();
            inner.display().to_string()
        });
        (
            total_bytes.unwrap() / MIB,
            available_bytes.unwrap() / MIB,
            name.unwrap_or("no limit".to_owned()),
        )
    }
}

const V2_MOUNTS: &str = "40 30 0:26 / MOUNT rw,nosuid shared:9 - cgroup2 cgroup2 rw\n";
const V1_MOUNTS: &str = "31 30 0:30 / /sys/cpu rw - cgroup cgroup rw,cpu\n\
                     32 30 0:31 /docker/abc MOUNT rw - cgroup cgroup rw,memory\n";

#[test]
fn smallest_limit_among_a_group_and_its_ancestors_applies() {
    let machine = FakeMachine::new(
        "0::/slurm/job_7/step_0\n",
        V2_MOUNTS,
        &[
            ("slurm/memory.max", "max\n"),
            ("slurm/job_7/memory.max", "1073741824\n"),
            ("slurm/job_7/memory.current", "536870912\n"),
            (
                "slurm/job_7/memory.stat",
                "anon 1\ninactive_file 104857600\nactive_file 4194304\n",
            ),
            ("slurm/job_7/step_0/memory.max", "2147483648\n"),
            ("slurm/job_7/step_0/memory.current", "1048576\n"),
            ("slurm/job_7/step_0/memory.events", "oom 4\noom_kill 3\n"),
        ],
    );
    assert_eq!(machine.memory(), (1024, 616, "slurm/job_7".to_owned()));
    assert_eq!(
        OomCounter::from_proc(&machine.proc(), None).count().kills,
        3
    );
}

#[test]
fn cgroup_v1_reports_limits_hidden_from_a_container() {
    let machine = FakeMachine::new(
        "5:cpu:/docker/abc\n4:memory:/docker/abc/inner\n0::/other\n",
        V1_MOUNTS,
        &[
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory.stat", "hierarchical_memory_limit 536870912\n"),
            ("memory.usage_in_bytes", "1048576\n"),
            ("inner/memory.limit_in_bytes", "9223372036854771712\n"),
            (
                "inner/memory.oom_control",
                "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
            ),
        ],
    );
    assert_eq!(machine.memory(), (512, 511, String::new()));
    assert_eq!(
        OomCounter::from_proc(&machine.proc(), None).count().kills,
        2
    );
}

#[test]
fn machine_without_limits_reports_physical_memory() {
    let files = [("user/memory.max", "max\n")];
    let machine = FakeMachine::new("0::/user\n", V2_MOUNTS, &files);
    assert_eq!(machine.memory(), (8192, 6144, "no limit".to_owned()));
    assert_eq!(
        OomCounter::from_proc(&machine.proc(), None).count().kills,
        7,
        "falls back to the machine-wide count"
    );
    // A limit above physical memory has no effect.
    machine.write("groups/user/memory.max", "99999999999\n");
    assert_eq!(machine.memory().0, 8192);
    assert_eq!(Memory::from_proc(Path::new("/nowhere")), Memory::default());
}

#[test]
fn oom_is_attributed_to_a_group_only_if_it_hit_its_limit() {
    let machine = FakeMachine::new(
        "0::/job/step\n",
        V2_MOUNTS,
        &[
            ("job/memory.max", "1073741824\n"),
            ("job/memory.events", "oom 4\noom_kill 3\n"),
            ("job/step/memory.max", "max\n"),
            ("job/step/memory.events", "oom 0\noom_kill 3\n"),
        ],
    );
    let counter = OomCounter::from_proc(&machine.proc(), None);
    let before = counter.count();
    let exhausted_memory = || {
        counter
            .count()
            .exhausted_memory(before, &counter, &machine.proc())
            .total_bytes
    };
    // The machine ran out of memory, but no group hit its limit.
    machine.write("groups/job/memory.events", "oom 4\noom_kill 4\n");
    machine.write("groups/job/step/memory.events", "oom 0\noom_kill 4\n");
    assert_eq!(counter.count().kills, before.kills + 1);
    assert_eq!(exhausted_memory(), Some(8192 * MIB));
    machine.write("groups/job/memory.events", "oom 5\noom_kill 5\n");
    assert_eq!(exhausted_memory(), Some(1024 * MIB));
}

#[test]
fn oom_kill_description_includes_the_limit() {
    let mut memory = Memory {
        total_bytes: Some(560 * MIB),
        available_bytes: None,
        limit: Some(Limit {
            bytes: 560 * MIB,
            group: "/sys/fs/cgroup/memory/case".into(),
        }),
    };
    assert_eq!(
        describe(&memory, 271 * MIB).permanent_failure_reason,
        "out of memory: killed at 271 MiB because its worker's control group is limited to \
         560 MiB in total (/sys/fs/cgroup/memory/case); raise that limit, run fewer ranks \
         per machine, or reduce the model or batch size"
    );
    memory.limit = None;
    let oom_kill = describe(&memory, 300 * MIB);
    assert!(
        oom_kill
            .permanent_failure_reason
            .contains("its machine has only 560 MiB; run fewer"),
        "{oom_kill:?}"
    );
    assert_eq!(
        describe(&memory, 90 * MIB).permanent_failure_reason,
        "",
        "other processes used most of the memory"
    );
}

#[test]
fn memory_of_this_process_is_reported() {
    assert!(resident_bytes(std::process::id()).unwrap() > MIB);
    let memory = Memory::of_this_process();
    assert!(memory.available_bytes.unwrap() <= memory.total_bytes.unwrap());
}
