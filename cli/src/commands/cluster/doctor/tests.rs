//! Tests of the findings for synthetic machines.

use expect_test::expect;
use muster_cluster::command::NumericsClass;
use muster_security::Mismatch;
use muster_worker::devices::{Driver, Gpu, Inventory, Libdevice, Library};
use muster_worker::memory::{Limit, Memory};

use super::access::Access;
use super::checks::run_checks;
use super::finding::{Finding, Status};
use super::machine_info::{
    ClassError, Clock, ClockOffset, Disk, Gpus, Limits, MachineInfo, Peer, PeerLink, System,
};
use super::{to_json, to_text};

/// Returns a healthy machine without a GPU.
fn cpu_machine() -> MachineInfo {
    MachineInfo {
        system: System {
            name: "Debian GNU/Linux 13 (trixie)".to_owned(),
            kernel: "6.12.0".to_owned(),
            architecture: "x86_64".to_owned(),
            cpu_model: "AMD EPYC 9654".to_owned(),
            num_cores: 16,
            features: vec!["avx2", "fma", "avx512f"],
            memory: Memory {
                total_bytes: Some(64 << 30),
                available_bytes: Some(60 << 30),
                limit: None,
            },
            class: Ok(NumericsClass {
                canary: "0123456789abcdef".to_owned(),
                cpu: "x86_64:feed".to_owned(),
                ..NumericsClass::default()
            }),
        },
        gpus: Gpus {
            has_cuda: false,
            inventory: Inventory {
                driver: None,
                all: Vec::new(),
                visible: Vec::new(),
                unavailable_reason: Some("this machine has no NVIDIA driver".to_owned()),
                is_for_programs_only: true,
            },
            libraries: ["libcuda", "libnvidia-ml", "libnvrtc", "libnccl"]
                .map(|name| Library {
                    name,
                    ..Library::default()
                })
                .to_vec(),
            libdevice: Libdevice::default(),
        },
        disk: Disk {
            folder: "/home/a/.local/state/muster".into(),
            magic: Some(0xef53),
            free_bytes: Some(500_000_000_000),
            sync_us: Ok(850),
        },
        clock: Clock {
            is_synchronized: Some(true),
            coordinator: None,
        },
        access: None,
        peers: Vec::new(),
        limits: Limits {
            open_files: Some(1 << 20),
            locked_bytes: None,
            shm_bytes: Some(32 << 30),
        },
    }
}

/// Returns a healthy machine with two GPUs and all their libraries.
fn gpu_machine() -> MachineInfo {
    let gpu = |uuid: &str, other: &str| Gpu {
        name: "NVIDIA H200".to_owned(),
        uuid: uuid.to_owned(),
        memory_bytes: 150_754_820_096,
        free_bytes: Some(150_100_000_000),
        pci: Some("00000000:18:00.0".to_owned()),
        compute: (9, 0),
        is_persistent: Some(true),
        nvlinks: vec![other.to_owned()],
        ..Gpu::default()
    };
    let all = vec![gpu("GPU-a", "GPU-b"), gpu("GPU-b", "GPU-a")];
    let mut info = cpu_machine();
    for library in &mut info.gpus.libraries {
        library.loaded = Some(format!("/usr/lib/{}.so", library.name).into());
        library.version = (library.name == "libnccl").then(|| "2.28.9".to_owned());
    }
    info.gpus.has_cuda = true;
    info.gpus.libdevice.found = Some("/usr/local/cuda/nvvm/libdevice/libdevice.10.bc".into());
    info.gpus.inventory = Inventory {
        driver: Some(Driver {
            version: "580.65.06".to_owned(),
            cuda: (13, 0),
        }),
        visible: all.clone(),
        all,
        unavailable_reason: None,
        is_for_programs_only: false,
    };
    info
}

/// Returns the findings that are not `Ok`.
fn problems(info: &MachineInfo) -> Vec<Finding> {
    let mut findings = run_checks(info);
    findings.retain(|finding| finding.status != Status::Ok);
    findings
}

/// Returns the status and check name of the only problem, whose suggested fix must contain
/// `suggestion`.
fn only_problem(info: &MachineInfo, suggestion: &str) -> (Status, &'static str) {
    let problems = problems(info);
    let [problem] = problems.as_slice() else {
        panic!("expected exactly one problem: {problems:?}");
    };
    assert!(problem.suggestion.contains(suggestion), "{problem:?}");
    (problem.status, problem.check)
}

#[test]
fn healthy_machine_has_no_problems() {
    expect![[r#"
            CHECK          RESULT
        ok  system         Debian GNU/Linux 13 (trixie), Linux 6.12.0, x86_64
        ok  CPUs           16 x AMD EPYC 9654 (avx2, fma, avx512f)
        ok  numerics       fingerprint 0123456789ab, features x86_64:feed; both must match on all machines of a job
        ok  memory         64.4 GB of 68.7 GB available
        ok  GPUs           none: this machine has no NVIDIA driver
        ok  CUDA           not supported by this build, so its libraries are not needed
        ok  state folder   /home/a/.local/state/muster (ext4)
        ok  disk space     500.0 GB free
        ok  disk sync      a small synced write takes 850 us
        ok  clock          synchronized
        ok  open files     1048576
        ok  locked memory  unlimited
        ok  shared memory  /dev/shm has 34.4 GB

        no problems found"#]]
    .assert_eq(&to_text(&run_checks(&cpu_machine())));
}

#[test]
fn gpus_and_their_libraries_are_listed() {
    let findings = run_checks(&gpu_machine());
    let text = to_text(&findings[4..11]);
    expect![[r#"
            CHECK         RESULT
        ok  driver        580.65.06, for CUDA up to 13.0
        ok  GPU           cuda:0 NVIDIA H200, 150.8 GB, 150.1 GB free, compute capability 9.0, PCI 00000000:18:00.0, NVLink to 1
        ok  GPU           cuda:1 NVIDIA H200, 150.8 GB, 150.1 GB free, compute capability 9.0, PCI 00000000:18:00.0, NVLink to 0
        ok  libcuda       /usr/lib/libcuda.so
        ok  libnvidia-ml  /usr/lib/libnvidia-ml.so
        ok  libnvrtc      /usr/lib/libnvrtc.so
        ok  libnccl       2.28.9, /usr/lib/libnccl.so

        no problems found"#]]
    .assert_eq(&text);
    assert_eq!(problems(&gpu_machine()), []);
}

#[test]
fn gpu_problems_come_with_advice() {
    let modified = |change: fn(&mut MachineInfo)| {
        let mut info = gpu_machine();
        change(&mut info);
        info
    };
    let info = modified(|info| {
        info.gpus.inventory.driver = Some(Driver {
            version: "550.54".to_owned(),
            cuda: (12, 4),
        });
    });
    assert_eq!(only_problem(&info, "driver 580"), (Status::Fail, "driver"));

    let info = modified(|info| info.gpus.libraries[0].loaded = None);
    assert_eq!(only_problem(&info, "--gpus all"), (Status::Fail, "libcuda"));

    // A Python package provides the library in a directory that the loader does not search.
    let info = modified(|info| {
        let nccl = &mut info.gpus.libraries[3];
        nccl.loaded = None;
        nccl.outside_search_path = Some("/venv/nvidia/nccl/lib/libnccl.so.2".into());
    });
    let suggestion = "LD_LIBRARY_PATH: /venv/nvidia/nccl/lib";
    assert_eq!(only_problem(&info, suggestion), (Status::Warn, "libnccl"));

    let info = modified(|info| {
        info.gpus.libdevice = Libdevice {
            outside_search_path: Some("/venv/nvidia/cu13/nvvm/libdevice/libdevice.10.bc".into()),
            ..Libdevice::default()
        };
    });
    let suggestion = "export CUDA_PATH=/venv/nvidia/cu13";
    assert_eq!(only_problem(&info, suggestion), (Status::Warn, "libdevice"));

    let info = modified(|info| info.gpus.inventory.visible[1].is_mig = true);
    assert_eq!(only_problem(&info, "-mig 0"), (Status::Warn, "MIG"));
    let info = modified(|info| info.gpus.inventory.visible[1].is_persistent = Some(false));
    assert_eq!(
        only_problem(&info, "nvidia-smi -pm 1"),
        (Status::Warn, "persistence")
    );
    let info = modified(|info| info.limits.shm_bytes = Some(64 << 20));
    assert_eq!(
        only_problem(&info, "--shm-size"),
        (Status::Warn, "shared memory")
    );
    let info = modified(|info| info.limits.locked_bytes = Some(8 << 20));
    assert_eq!(
        only_problem(&info, "ulimit -l"),
        (Status::Warn, "locked memory")
    );
}

#[test]
fn unusable_gpus_are_a_problem_only_if_expected() {
    let mut info = gpu_machine();
    info.gpus.has_cuda = false;
    info.gpus.inventory.is_for_programs_only = true;
    assert!(problems(&info).is_empty());

    let mut info = gpu_machine();
    info.gpus.inventory.visible.clear();
    info.gpus.inventory.unavailable_reason = Some("CUDA_VISIBLE_DEVICES=\"\" hides all".to_owned());
    assert_eq!(
        only_problem(&info, "unset or correct"),
        (Status::Warn, "GPUs")
    );

    let mut info = cpu_machine();
    info.gpus.has_cuda = true;
    let problems = problems(&info);
    assert_eq!(problems[0].check, "GPUs");
    assert!(problems[0].suggestion.contains("install NVIDIA's driver"));
}

#[test]
fn state_directory_must_be_on_a_local_disk() {
    let modified = |change: fn(&mut Disk)| {
        let mut info = cpu_machine();
        change(&mut info.disk);
        info
    };
    let info = modified(|disk| disk.magic = Some(0x0102_1994));
    assert_eq!(
        only_problem(&info, "lost on reboot"),
        (Status::Warn, "state folder")
    );
    let info = modified(|disk| disk.magic = Some(0x6969));
    assert_eq!(
        only_problem(&info, "on a local disk"),
        (Status::Warn, "state folder")
    );
    let info = modified(|disk| disk.free_bytes = Some(5 << 30));
    assert_eq!(
        only_problem(&info, "free up space"),
        (Status::Warn, "disk space")
    );
    let info = modified(|disk| disk.free_bytes = Some(1 << 20));
    assert_eq!(
        only_problem(&info, "free up space"),
        (Status::Fail, "disk space")
    );
    let info = modified(|disk| disk.sync_us = Ok(45_000));
    assert_eq!(
        only_problem(&info, "solid-state"),
        (Status::Warn, "disk sync")
    );
    let info = modified(|disk| disk.sync_us = Err("read-only file system".to_owned()));
    assert_eq!(
        only_problem(&info, "give this user write access"),
        (Status::Fail, "disk sync")
    );
}

#[test]
fn clock_that_invalidates_certificates_fails() {
    let mut info = cpu_machine();
    let mismatch = Mismatch::Clock("expired 30 h ago".to_owned());
    info.access = Some(Access::Untrusted("10.0.0.1:4600".to_owned(), mismatch));
    assert_eq!(only_problem(&info, "chrony"), (Status::Fail, "security"));
    assert!(problems(&info)[0].summary.contains("expired 30 h ago"));
}

#[test]
fn clock_drift_and_slow_links_are_reported() {
    let mut info = cpu_machine();
    info.clock.is_synchronized = None;
    assert_eq!(only_problem(&info, "chrony"), (Status::Warn, "clock"));

    let with_offset = |ms| {
        let mut info = cpu_machine();
        let uncertainty_ms = 2;
        info.clock.coordinator = Some(Ok(ClockOffset { ms, uncertainty_ms }));
        info
    };
    assert_eq!(problems(&with_offset(-480)), []);
    let skewed = with_offset(-2_000);
    assert_eq!(
        only_problem(&skewed, "on both"),
        (Status::Warn, "coordinator")
    );
    assert!(
        problems(&skewed)[0]
            .summary
            .contains("2000 ms behind the coordinator's")
    );
    let mut info = cpu_machine();
    info.clock.coordinator = Some(Err("none answers".to_owned()));
    assert_eq!(
        only_problem(&info, "--coordinator"),
        (Status::Fail, "coordinator")
    );

    let peer = |link| {
        let mut info = cpu_machine();
        info.peers.push(Peer {
            address: "10.0.0.2:4600".to_owned(),
            link,
        });
        info
    };
    let link = |connect_us, mtu| Ok(PeerLink { connect_us, mtu });
    assert_eq!(problems(&peer(link(180, Some(9_000)))), []);
    assert_eq!(problems(&peer(link(180, None))), []);
    let distant = peer(link(34_000, Some(1_500)));
    assert_eq!(
        only_problem(&distant, "closer together"),
        (Status::Warn, "peer")
    );
    let tunnel = peer(link(180, Some(1_380)));
    assert_eq!(only_problem(&tunnel, "tunnel"), (Status::Warn, "peer"));
    let unreachable = peer(Err("connection refused".to_owned()));
    assert_eq!(
        only_problem(&unreachable, "firewall"),
        (Status::Fail, "peer")
    );
}

#[test]
fn low_memory_old_cpus_and_low_limits_are_reported() {
    let mut info = cpu_machine();
    info.system.memory.available_bytes = Some(200 << 20);
    assert_eq!(
        only_problem(&info, "stop other processes"),
        (Status::Warn, "memory")
    );
    info.system.memory.limit = Some(Limit {
        bytes: 560 << 20,
        group: "/sys/fs/cgroup/a".into(),
    });
    assert_eq!(
        only_problem(&info, "raise the limit (/sys/fs/cgroup/a;"),
        (Status::Warn, "memory")
    );
    let mut info = cpu_machine();
    info.system.features = Vec::new();
    assert_eq!(only_problem(&info, "AVX2"), (Status::Warn, "processors"));
    // AVX2 does not apply to other architectures.
    info.system.architecture = "aarch64".to_owned();
    assert_eq!(problems(&info), []);
    let mut info = cpu_machine();
    info.limits.open_files = Some(1_024);
    assert_eq!(
        only_problem(&info, "ulimit -Hn"),
        (Status::Warn, "open files")
    );
}

#[test]
fn json_has_all_findings_and_an_overall_status() {
    let mut info = cpu_machine();
    let report = to_json(&run_checks(&info));
    assert_eq!(report["ok"], true);
    assert_eq!(report["findings"][0]["check"], "system");
    assert_eq!(report["findings"][1]["check"], "processors");
    assert_eq!(report["findings"][0]["advice"], serde_json::Value::Null);
    info.disk.free_bytes = Some(0);
    let report = to_json(&run_checks(&info));
    assert_eq!(report["ok"], false);
    let text = to_text(&run_checks(&info));
    assert!(text.contains("FAIL disk space: free up space"), "{text}");
}

#[test]
fn invalid_cpu_features_variable_fails() {
    let mut info = cpu_machine();
    let error = r#"MUSTER_CPU_FEATURES is "avx""#.to_owned();
    info.system.class = Err(ClassError::InvalidVariable(error));
    assert_eq!(only_problem(&info, "variable"), (Status::Fail, "numerics"));
}
