//! Runs Muster's NCCL self-check against the CUDA stand-in (`tests/gpu/cuda`), and plants bugs that
//! it must detect. The ranks run in child processes, which load the stand-in as their driver.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use muster_cluster::{RankId, error_chain};
use muster_collective::device::check::{self, CheckOptions, TestDevice};
use muster_collective::device::{
    DeviceGroup, DeviceTransport, DeviceTransportError, Kernels, Region,
};
use muster_collective::tcp::Listener;
use muster_collective::{Error, Group};
use muster_nccl::{self as nccl, Adder, Memory, Options};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The variable that holds the arguments of [`child`].
const ARGUMENTS: &str = "NCCL_TEST_ARGUMENTS";

/// A machine with three stand-in GPUs.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let library = muster_tests::standin_library("muster-standin-cuda");
        // cudarc prefers `libcuda.so`, which must not resolve to a real driver.
        for name in ["libcuda.so", "libnccl.so.2"] {
            std::os::unix::fs::symlink(&library, dir.path().join(name)).unwrap();
        }
        Self(dir)
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["child", "--exact", "--ignored", "--nocapture"])
            .env(ARGUMENTS, arguments)
            .env("LD_LIBRARY_PATH", self.0.path())
            .env("STANDIN_GPUS", "3")
            .env("STANDIN_VIOLATIONS", self.0.path().join("violations"))
            .env_remove("CUDA_VISIBLE_DEVICES")
            .env_remove(nccl::LIBRARY_ENV_VAR);
        command
    }

    fn violations(&self) -> String {
        std::fs::read_to_string(self.0.path().join("violations")).unwrap_or_default()
    }
}

fn options() -> CheckOptions {
    CheckOptions {
        sizes: vec![1000, 10_001],
        num_repeats: 1,
        bucket_elements: 4096,
        // Other tests compete for the CPUs.
        detect_timeout: Duration::from_secs(10),
        max_detection_time: Duration::from_secs(20),
        ..CheckOptions::default()
    }
}

#[test]
#[ignore = "the other tests run this in a child process"]
fn child() {
    let Ok(arguments) = std::env::var(ARGUMENTS) else {
        return;
    };
    match arguments.split(' ').collect::<Vec<_>>()[..] {
        [rank, size, address, ordinal] => {
            let device = Options {
                ordinal: ordinal.parse().unwrap(),
                ..Options::default()
            };
            let rank = RankId(rank.parse().unwrap());
            let size = size.parse().unwrap();
            let report =
                nccl::check_rank(rank, size, address.parse().unwrap(), &device, &options());
            println!("{}", report.unwrap());
        }
        _ => check_in_threads(&arguments),
    }
}

#[test]
fn self_check_passes_and_survives_a_killed_rank() {
    for (size, shares_gpu) in [(2, false), (3, false), (3, true)] {
        let machine = Machine::new();
        let exits = nccl::check(size, shares_gpu, TIMEOUT, |rank, address| {
            let ordinal = if shares_gpu { 0 } else { rank.0 };
            machine.command(&format!("{} {size} {address} {ordinal}", rank.0))
        });
        let exits = exits.unwrap();
        let (victim, survivors) = exits.split_last().unwrap();
        assert!(
            survivors.iter().all(|exit| exit.status.success()),
            "{exits:#?}"
        );
        assert_eq!(victim.status.code(), None, "{exits:#?}");
        assert_eq!(machine.violations(), "");
    }
}

/// A rank's device, with the bug that `bug` names.
struct PlantedDevice<'a> {
    bug: &'a str,
    ordinal: u32,
    adder: Adder,
    memory: Memory,
}

impl TestDevice for PlantedDevice<'_> {
    fn alloc(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError> {
        self.memory.alloc(num_elements)
    }

    fn write(&mut self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError> {
        self.memory.write(region, values)
    }

    fn read(&mut self, region: Region) -> Result<Vec<f32>, DeviceTransportError> {
        self.memory.read(region)
    }

    fn kernels(&mut self) -> &mut dyn Kernels {
        if self.bug == "early-free" {
            self.memory = Memory::new(self.ordinal).unwrap();
        }
        &mut self.adder
    }

    fn connect(
        &mut self,
        group: &mut Group,
        timeout: Duration,
    ) -> Result<Option<Box<dyn DeviceTransport>>, Error> {
        let ordinal = if self.bug == "wrong-device" {
            self.ordinal + 1
        } else {
            self.ordinal
        };
        let transport = nccl::connect(
            group,
            &Options {
                ordinal,
                ..Options::default()
            },
            timeout,
        )?;
        Ok(transport.map(|transport| Box::new(transport) as _))
    }

    fn name(&self) -> String {
        self.bug.to_owned()
    }

    fn crash(&mut self, _: DeviceGroup) {}
}

/// Runs the self-check with two ranks in this process, without a kill.
fn check_in_threads(bug: &str) {
    let listeners = [(); 2].map(|()| Listener::bind(Ipv4Addr::LOCALHOST.into()).unwrap());
    let peers = listeners.each_ref().map(Listener::addr);
    let options = &CheckOptions {
        kill_last_rank: false,
        ..options()
    };
    std::thread::scope(|scope| {
        for (ordinal, listener) in (0..).zip(listeners) {
            scope.spawn(move || {
                let adder = Adder::new(ordinal).unwrap();
                let memory = Memory::new(ordinal).unwrap();
                let mut device = PlantedDevice {
                    bug,
                    ordinal,
                    adder,
                    memory,
                };
                let result = check::run(&mut device, &listener, RankId(ordinal), &peers, options);
                result.map_err(|error| error_chain(&error)).unwrap();
            });
        }
    });
}

#[test]
fn planted_bugs_fail_the_self_check() {
    for (bug, symptom) in [
        ("none", None),
        ("missing-wait", Some("NaN")),
        ("early-free", Some("was freed")),
        ("wrong-device", Some("belongs to GPU")),
    ] {
        let machine = Machine::new();
        let mut command = machine.command(bug);
        if bug == "missing-wait" {
            command.env("STANDIN_SKIP_WAITS", "1");
        }
        let output = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            output.status.success(),
            symptom.is_none(),
            "{bug}: {stderr}"
        );
        assert!(
            stderr.contains(symptom.unwrap_or_default()),
            "{bug}: {stderr}"
        );
    }
}
