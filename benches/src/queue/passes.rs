//! Times one planning pass over 10,000 waiting jobs and 10,000 devices, in several states.

use std::collections::BTreeSet;
use std::time::Instant;

use muster_cluster::Timeouts;
use muster_cluster::device::DeviceSpec;
use muster_cluster::job::queue::QueueSpec;
use muster_cluster::job::{Affects, Resources};
use muster_planner::{CloseDirective, ObservedWorld, plan};

use super::control_plane::{ControlPlane, job_name};
use crate::run::{Rng, median};

const NUM_DEVICES: u32 = 10_000;
const NUM_WAITING: usize = 10_000;
const TEAMS: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
const HOUR_MS: u64 = 3_600_000;
/// The sizes of small jobs, which repeat. Their sum divides the number of devices.
const SMALL: &[u32] = &[1, 1, 2, 4, 8];

/// A state of the cluster.
struct Case {
    name: &'static str,
    /// Whether there are teams, priorities, time limits and elastic jobs.
    has_policy: bool,
    /// The sizes of the running jobs, which repeat until the cluster is full.
    running: &'static [u32],
    requests: Requests,
}

/// The jobs' requests for more than devices.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Requests {
    None,
    /// One waiting job requests memory.
    OneJob,
    /// All jobs request memory, in eight sizes.
    Memory,
    /// Each must also stay on one machine.
    SingleMachine,
}

impl Requests {
    fn of_job(self, index: usize) -> Resources {
        if self == Self::None || (self == Self::OneJob && index > 0) {
            return Resources::default();
        }
        Resources {
            memory_bytes: Some((1 + index as u64 % 8) * (8 << 30)),
            single_machine: self == Self::SingleMachine,
            ..Resources::default()
        }
    }
}

const CASES: [Case; 11] = [
    Case::new("no policy, full", false, SMALL),
    Case::new("no policy, empty", false, &[]),
    Case::new("policy, full", true, SMALL),
    Case::new("policy, full of one-device jobs", true, &[1]),
    Case::new("policy, empty", true, &[]),
    Case::new("no policy, full, one request", false, SMALL).with(Requests::OneJob),
    Case::new("policy, full, one request", true, SMALL).with(Requests::OneJob),
    Case::new("policy, full, memory", true, SMALL).with(Requests::Memory),
    Case::new("policy, empty, memory", true, &[]).with(Requests::Memory),
    Case::new("policy, full, single machine", true, SMALL).with(Requests::SingleMachine),
    Case::new("policy, empty, single machine", true, &[]).with(Requests::SingleMachine),
];

impl Case {
    const fn new(name: &'static str, has_policy: bool, running: &'static [u32]) -> Self {
        Self {
            name,
            has_policy,
            running,
            requests: Requests::None,
        }
    }

    const fn with(self, requests: Requests) -> Self {
        Self { requests, ..self }
    }

    /// Builds the state. The running jobs are half an hour old, and belong to half of the teams.
    fn build(&self, device: DeviceSpec) -> Result<ControlPlane, String> {
        let mut plane = ControlPlane::new(NUM_DEVICES, device)?;
        let mut rng = Rng(1);
        // The settings have a realistic size, which spreads the jobs over more memory.
        for section in ["checkpoint", "data", "model", "optimizer", "train"] {
            for key in (0..8).map(|number| format!("{section}.key_{number}")) {
                plane.settings.table.set(&key, "value", Affects::Nothing);
            }
        }
        if self.has_policy {
            let quota = NUM_DEVICES / TEAMS.len() as u32 / 2;
            plane.set_teams(&TEAMS.map(|team| (team, quota)).into())?;
        }
        let mut submit = |plane: &mut ControlPlane, index, size: u32, teams: &[&str]| {
            plane.observed.wall_ms += 1;
            let plain = QueueSpec {
                resources: self.requests.of_job(index),
                ..Default::default()
            };
            if !self.has_policy {
                return plane.submit(index, (size, size), device, plain);
            }
            let mut draw = |count: usize| (rng.uniform() * count as f64) as usize;
            let queue = QueueSpec {
                priority: draw(10) as i32,
                team: Some(teams[draw(teams.len())].to_owned()),
                time_limit_ms: Some(HOUR_MS + 60_000 * draw(1_380) as u64),
                ..plain
            };
            let min = [size, size.div_ceil(4)][draw(2)];
            plane.submit(index, (min, size), device, queue)
        };
        let mut num_busy = 0;
        for (index, &size) in (NUM_WAITING..)
            .map(scatter)
            .zip(self.running.iter().cycle())
        {
            if num_busy == NUM_DEVICES {
                break;
            }
            submit(&mut plane, index, size, &TEAMS[..TEAMS.len() / 2])?;
            let devices = Vec::from_iter(num_busy..num_busy + size);
            plane.start_world(index, &BTreeSet::new(), &devices)?;
            let world = ObservedWorld {
                generation: plane.job(index)?.generation,
                progressed: true,
                ..ObservedWorld::default()
            };
            plane.observed.worlds.insert(job_name(index), world);
            num_busy += size;
        }
        plane.observed.wall_ms = HOUR_MS / 2;
        for (index, &size) in (0..NUM_WAITING).map(scatter).zip(SMALL.iter().cycle()) {
            submit(&mut plane, index, size, &TEAMS)?;
        }
        Ok(plane)
    }
}

/// Permutes the indices of the jobs, so that the order of their names is unrelated to the order of
/// their submission, their memory and their workers.
fn scatter(index: usize) -> usize {
    const PRIME: usize = 20_011;
    index * 7_919 % PRIME
}

/// Times `num_passes` passes in each state.
pub(crate) fn run(num_passes: usize) -> Result<String, String> {
    let mut table = "| workers | state | running jobs | commands | shrinking jobs | median, ms \
                     | maximum, ms |\n|---|---|---|---|---|---|---|"
        .to_owned();
    for (workers, device) in [
        ("1,250 with 8 GPUs", DeviceSpec::Cuda(None)),
        ("10,000 with 1 slot", DeviceSpec::Cpu),
    ] {
        let applies = |case: &&Case| case.requests == Requests::None || !device.is_cpu();
        for case in CASES.iter().filter(applies) {
            let ControlPlane {
                state, observed, ..
            } = &case.build(device)?;
            let mut times_ms = Vec::new();
            let mut counts = (0, 0);
            for _ in 0..num_passes {
                let start = Instant::now();
                let plan = plan(state, observed, Timeouts::default(), observed.wall_ms);
                times_ms.push(start.elapsed().as_secs_f64() * 1000.0);
                let closing = plan.closing.values();
                let shrinking = closing.filter(|how| matches!(how, CloseDirective::AfterStep(_)));
                counts = (plan.commands.len(), shrinking.count());
            }
            table += &format!(
                "\n| {workers} | {} | {} | {} | {} | {:.0} | {:.0} |",
                case.name,
                state.num_open_jobs() - NUM_WAITING,
                counts.0,
                counts.1,
                median(times_ms.iter().copied()),
                times_ms.iter().copied().fold(0.0, f64::max),
            );
        }
    }
    Ok(table)
}
