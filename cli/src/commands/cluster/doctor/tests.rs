//! Tests of the findings for synthetic machines.

use expect_test::expect;
use muster_cluster::command::NumericsClass;
use muster_worker::devices::{Driver, Gpu, Inventory, Libdevice, Library};
use muster_worker::memory::{Limit, Memory};

use super::facts::{Clock, Disk, Drift, Facts, Gpus, Limits, Peer, PeerLink, System};
use super::finding::{Finding, Status};
use super::judge::judge;
use super::{as_json, as_text};

/// Returns a healthy machine without a GPU.
fn plain() -> Facts {
    Facts {
        system: System {
            name: "Debian GNU/Linux 13 (trixie)".to_owned(),
            kernel: "6.12.0".to_owned(),
            architecture: "x86_64".to_owned(),
            cpu_model: "AMD EPYC 9654".to_owned(),
            num_cores: 16,
            features: vec!["avx2", "fma", "avx512f"],
            memory: Memory {
                all_bytes: Some(64 << 30),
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
        peers: Vec::new(),
        limits: Limits {
            open_files: Some(1 << 20),
            locked_bytes: None,
            shm_bytes: Some(32 << 30),
        },
    }
}

/// Returns a healthy machine with two GPUs and all their libraries.
fn with_gpus() -> Facts {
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
    let mut facts = plain();
    for library in &mut facts.gpus.libraries {
        library.loaded = Some(format!("/usr/lib/{}.so", library.name).into());
        library.version = (library.name == "libnccl").then(|| "2.28.9".to_owned());
    }
    facts.gpus.has_cuda = true;
    facts.gpus.libdevice.found = Some("/usr/local/cuda/nvvm/libdevice/libdevice.10.bc".into());
    facts.gpus.inventory = Inventory {
        driver: Some(Driver {
            version: "580.65.06".to_owned(),
            cuda: (13, 0),
        }),
        visible: all.clone(),
        all,
        unavailable_reason: None,
    };
    facts
}

/// Returns the findings that are not `Ok`.
fn problems(facts: &Facts) -> Vec<Finding> {
    let mut findings = judge(facts);
    findings.retain(|one| one.status != Status::Ok);
    findings
}

/// Returns the status and check name of the only problem, whose advice must contain `advice`.
fn only_problem(facts: &Facts, advice: &str) -> (Status, &'static str) {
    let problems = problems(facts);
    let [problem] = problems.as_slice() else {
        panic!("expected exactly one problem: {problems:?}");
    };
    assert!(problem.advice.contains(advice), "{problem:?}");
    (problem.status, problem.check)
}

#[test]
fn healthy_machine_has_no_problems() {
    expect![[r#"
            CHECK          RESULT
        ok  system         Debian GNU/Linux 13 (trixie), Linux 6.12.0, x86_64
        ok  processors     16 x AMD EPYC 9654 (avx2, fma, avx512f)
        ok  numerics       canary 0123456789ab, features x86_64:feed; both must match on all machines of a job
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
    .assert_eq(&as_text(&judge(&plain())));
}

#[test]
fn gpus_and_their_libraries_are_listed() {
    let findings = judge(&with_gpus());
    let text = as_text(&findings[4..11]);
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
    assert_eq!(problems(&with_gpus()), []);
}

#[test]
fn gpu_problems_come_with_advice() {
    let with = |change: fn(&mut Facts)| {
        let mut facts = with_gpus();
        change(&mut facts);
        facts
    };
    let facts = with(|facts| {
        facts.gpus.inventory.driver = Some(Driver {
            version: "550.54".to_owned(),
            cuda: (12, 4),
        });
    });
    assert_eq!(only_problem(&facts, "driver 580"), (Status::Fail, "driver"));

    let facts = with(|facts| facts.gpus.libraries[0].loaded = None);
    assert_eq!(
        only_problem(&facts, "--gpus all"),
        (Status::Fail, "libcuda")
    );

    // A Python package provides the library under a name that the loader does not look up.
    let facts = with(|facts| {
        let nccl = &mut facts.gpus.libraries[3];
        nccl.loaded = None;
        nccl.elsewhere = Some("/venv/nvidia/nccl/lib/libnccl.so.2".into());
    });
    let advice = "LD_LIBRARY_PATH: /venv/nvidia/nccl/lib, and create a symlink libnccl.so to \
         libnccl.so.2";
    assert_eq!(only_problem(&facts, advice), (Status::Warn, "libnccl"));

    let facts = with(|facts| {
        facts.gpus.libdevice = Libdevice {
            elsewhere: Some("/venv/nvidia/cu13/nvvm/libdevice/libdevice.10.bc".into()),
            ..Libdevice::default()
        };
    });
    let advice = "export CUDA_PATH=/venv/nvidia/cu13";
    assert_eq!(only_problem(&facts, advice), (Status::Warn, "libdevice"));

    let facts = with(|facts| facts.gpus.inventory.visible[1].is_mig = true);
    assert_eq!(only_problem(&facts, "-mig 0"), (Status::Warn, "MIG"));
    let facts = with(|facts| facts.gpus.inventory.visible[1].is_persistent = Some(false));
    assert_eq!(
        only_problem(&facts, "nvidia-smi -pm 1"),
        (Status::Warn, "persistence")
    );
    let facts = with(|facts| facts.limits.shm_bytes = Some(64 << 20));
    assert_eq!(
        only_problem(&facts, "--shm-size"),
        (Status::Warn, "shared memory")
    );
    let facts = with(|facts| facts.limits.locked_bytes = Some(8 << 20));
    assert_eq!(
        only_problem(&facts, "ulimit -l"),
        (Status::Warn, "locked memory")
    );
}

#[test]
fn unusable_gpus_are_a_problem_only_if_expected() {
    let mut facts = with_gpus();
    facts.gpus.has_cuda = false;
    facts.gpus.inventory.unavailable_reason = Some("this build of muster has no CUDA".to_owned());
    assert_eq!(
        only_problem(&facts, "a build with CUDA"),
        (Status::Warn, "GPUs")
    );

    let mut facts = with_gpus();
    facts.gpus.inventory.visible.clear();
    facts.gpus.inventory.unavailable_reason =
        Some("CUDA_VISIBLE_DEVICES=\"\" hides all".to_owned());
    assert_eq!(
        only_problem(&facts, "unset or correct"),
        (Status::Warn, "GPUs")
    );

    let mut facts = plain();
    facts.gpus.has_cuda = true;
    let problems = problems(&facts);
    assert_eq!(problems[0].check, "GPUs");
    assert!(problems[0].advice.contains("install NVIDIA's driver"));
}

#[test]
fn state_directory_must_be_on_a_local_disk() {
    let with = |change: fn(&mut Disk)| {
        let mut facts = plain();
        change(&mut facts.disk);
        facts
    };
    let facts = with(|disk| disk.magic = Some(0x0102_1994));
    assert_eq!(
        only_problem(&facts, "lost on reboot"),
        (Status::Warn, "state folder")
    );
    let facts = with(|disk| disk.magic = Some(0x6969));
    assert_eq!(
        only_problem(&facts, "on a local disk"),
        (Status::Warn, "state folder")
    );
    let facts = with(|disk| disk.free_bytes = Some(5 << 30));
    assert_eq!(
        only_problem(&facts, "free up space"),
        (Status::Warn, "disk space")
    );
    let facts = with(|disk| disk.free_bytes = Some(1 << 20));
    assert_eq!(
        only_problem(&facts, "free up space"),
        (Status::Fail, "disk space")
    );
    let facts = with(|disk| disk.sync_us = Ok(45_000));
    assert_eq!(
        only_problem(&facts, "solid-state"),
        (Status::Warn, "disk sync")
    );
    let facts = with(|disk| disk.sync_us = Err("read-only file system".to_owned()));
    assert_eq!(
        only_problem(&facts, "give this user write access"),
        (Status::Fail, "disk sync")
    );
}

#[test]
fn clock_drift_and_slow_links_are_reported() {
    let mut facts = plain();
    facts.clock.is_synchronized = None;
    assert_eq!(only_problem(&facts, "chrony"), (Status::Warn, "clock"));

    let drifts = |ms| {
        let mut facts = plain();
        let uncertain_ms = 2;
        facts.clock.coordinator = Some(Ok(Drift { ms, uncertain_ms }));
        facts
    };
    assert_eq!(problems(&drifts(-480)), []);
    let far = drifts(-2_000);
    assert_eq!(only_problem(&far, "on both"), (Status::Warn, "coordinator"));
    assert!(
        problems(&far)[0]
            .found
            .contains("2000 ms behind the coordinator's")
    );
    let mut facts = plain();
    facts.clock.coordinator = Some(Err("none answers".to_owned()));
    assert_eq!(
        only_problem(&facts, "--coordinator"),
        (Status::Fail, "coordinator")
    );

    let peer = |link| {
        let mut facts = plain();
        facts.peers.push(Peer {
            address: "10.0.0.2:4600".to_owned(),
            link,
        });
        facts
    };
    let link = |connect_us, mtu| Ok(PeerLink { connect_us, mtu });
    assert_eq!(problems(&peer(link(180, Some(9_000)))), []);
    assert_eq!(problems(&peer(link(180, None))), []);
    let far = peer(link(34_000, Some(1_500)));
    assert_eq!(
        only_problem(&far, "closer together"),
        (Status::Warn, "peer")
    );
    let tunnel = peer(link(180, Some(1_380)));
    assert_eq!(only_problem(&tunnel, "tunnel"), (Status::Warn, "peer"));
    let none = peer(Err("connection refused".to_owned()));
    assert_eq!(only_problem(&none, "firewall"), (Status::Fail, "peer"));
}

#[test]
fn low_memory_old_cpus_and_low_limits_are_reported() {
    let mut facts = plain();
    facts.system.memory.available_bytes = Some(200 << 20);
    assert_eq!(
        only_problem(&facts, "stop other processes"),
        (Status::Warn, "memory")
    );
    facts.system.memory.limit = Some(Limit {
        bytes: 560 << 20,
        group: "/sys/fs/cgroup/a".into(),
    });
    assert_eq!(
        only_problem(&facts, "raise the limit (/sys/fs/cgroup/a;"),
        (Status::Warn, "memory")
    );
    let mut facts = plain();
    facts.system.features = Vec::new();
    assert_eq!(only_problem(&facts, "AVX2"), (Status::Warn, "processors"));
    // AVX2 does not apply to other architectures.
    facts.system.architecture = "aarch64".to_owned();
    assert_eq!(problems(&facts), []);
    let mut facts = plain();
    facts.limits.open_files = Some(1_024);
    assert_eq!(
        only_problem(&facts, "ulimit -Hn"),
        (Status::Warn, "open files")
    );
}

#[test]
fn json_has_all_findings_and_an_overall_status() {
    let mut facts = plain();
    let all = as_json(&judge(&facts));
    assert_eq!(all["ok"], true);
    assert_eq!(all["findings"][0]["check"], "system");
    assert_eq!(all["findings"][0]["advice"], serde_json::Value::Null);
    facts.disk.free_bytes = Some(0);
    let all = as_json(&judge(&facts));
    assert_eq!(all["ok"], false);
    let text = as_text(&judge(&facts));
    assert!(text.contains("FAIL disk space: free up space"), "{text}");
}
