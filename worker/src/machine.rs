//! Measures this machine's resource utilization every few seconds. Runs on a dedicated thread,
//! because an unresponsive disk blocks the caller.

use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use muster_proto::v1::{Heartbeat, MachineUse};
use tokio::sync::watch;

use crate::devices::GpuSampler;
use crate::kernel_file;
use crate::memory::Memory;

/// The interval between readings.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Attaches each utilization reading to the next heartbeat.
pub(crate) struct UsageReporter(watch::Receiver<MachineUse>);

impl UsageReporter {
    /// Starts taking readings until all receivers are dropped. `disk` is a directory on the disk to
    /// monitor, and `gpus` contains the index and UUID of each offered GPU.
    pub(crate) fn start(
        sender: watch::Sender<MachineUse>,
        disk: PathBuf,
        gpus: Vec<(u32, String)>,
    ) -> io::Result<Self> {
        let receiver = sender.subscribe();
        let read = move || {
            let sampler = GpuSampler::new(gpus);
            let mut previous = Counters::now();
            while !sender.is_closed() {
                let gpus = sampler.measure(SAMPLE_INTERVAL);
                let now = Counters::now();
                let mut machine = now.usage_since(&previous);
                let memory = Memory::of_this_process();
                let total = memory.total_bytes.unwrap_or_default();
                machine.memory_total_bytes = total;
                machine.memory_bytes =
                    total.saturating_sub(memory.available_bytes.unwrap_or(total));
                if let Ok(disk) = rustix::fs::statvfs(&disk) {
                    machine.disk_free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
                    machine.disk_total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
                }
                machine.gpus = gpus;
                sender.send_replace(machine);
                previous = now;
            }
        };
        thread::Builder::new()
            .name("machine".to_owned())
            .spawn(read)?;
        Ok(Self(receiver))
    }

    /// Returns a heartbeat, with the latest reading if that has not been sent yet.
    pub(crate) fn heartbeat(&mut self) -> Heartbeat {
        let is_new = self.0.has_changed().unwrap_or_default();
        let machine = is_new.then(|| self.0.borrow_and_update().clone());
        Heartbeat { machine }
    }
}

/// The kernel's cumulative counters since boot.
struct Counters {
    time: Instant,
    /// Busy time summed over all CPUs, in clock ticks.
    busy: u64,
    total: u64,
    received: u64,
    sent: u64,
}

impl Counters {
    fn now() -> Self {
        let read = |path: &str| kernel_file::read_to_string(Path::new("/proc").join(path));
        let (busy, total) = cpu_times(&read("stat").unwrap_or_default());
        let dev = read("net/dev").unwrap_or_default();
        let is_hardware = |name: &str| {
            Path::new("/sys/class/net")
                .join(name)
                .join("device")
                .exists()
        };
        let (received, sent) = network_bytes(&dev, is_hardware);
        Self {
            time: Instant::now(),
            busy,
            total,
            received,
            sent,
        }
    }

    fn usage_since(&self, previous: &Self) -> MachineUse {
        let ratio = |numerator: u64, denominator: f64| {
            if denominator > 0.0 {
                numerator as f64 / denominator
            } else {
                0.0
            }
        };
        let seconds = (self.time - previous.time).as_secs_f64();
        MachineUse {
            processors: ratio(
                self.busy.saturating_sub(previous.busy),
                self.total.saturating_sub(previous.total) as f64,
            ),
            received_bytes_per_s: ratio(self.received.saturating_sub(previous.received), seconds),
            sent_bytes_per_s: ratio(self.sent.saturating_sub(previous.sent), seconds),
            ..MachineUse::default()
        }
    }
}

/// Returns the busy and total time of all CPUs from `/proc/stat`. The file's first line lists user,
/// nice, system, idle, iowait and interrupt times; guest time is included in the first two.
fn cpu_times(stat: &str) -> (u64, u64) {
    let times = stat.lines().next().unwrap_or_default().split_whitespace();
    let times: Vec<u64> = times
        .skip(1)
        .take(8)
        .map_while(|time| time.parse().ok())
        .collect();
    let total: u64 = times.iter().sum();
    let idle: u64 = times.iter().skip(3).take(2).sum();
    (total - idle, total)
}

/// Returns the bytes received and sent, from `/proc/net/dev`. Virtual interfaces such as bridges
/// are skipped, because the hardware interfaces already count their traffic. If there are no
/// hardware interfaces, as in a container, all but loopback are counted.
fn network_bytes(dev: &str, is_hardware: impl Fn(&str) -> bool) -> (u64, u64) {
    let lines = dev.lines().filter_map(|line| line.split_once(':'));
    let interfaces: Vec<(&str, &str)> = lines
        .map(|(name, numbers)| (name.trim(), numbers))
        .collect();
    let has_hardware = interfaces.iter().any(|(name, _)| is_hardware(name));
    let counts = interfaces
        .iter()
        .filter(|(name, _)| is_hardware(name) || !has_hardware && *name != "lo");
    counts.fold((0, 0), |(received, sent), (_, numbers)| {
        let mut numbers = numbers
            .split_whitespace()
            .map(|number| number.parse::<u64>().unwrap_or(0));
        let bytes_in = numbers.next().unwrap_or(0);
        (received + bytes_in, sent + numbers.nth(7).unwrap_or(0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utilization_is_computed_from_counter_differences() {
        let stat = "cpu  100 10 50 800 40 0 0 0 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(cpu_times(stat), (160, 1000));
        assert_eq!(cpu_times(""), (0, 0));
        let dev = "Inter-|   Receive | Transmit\n face |bytes packets|bytes\n    lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n  \
                   eth0:1000 3 0 0 0 0 0 0 200 2 0 0 0 0 0 0\n\
                   br0: 10 3 0 0 0 0 0 0 20 2 0 0 0 0 0 0\n";
        assert_eq!(network_bytes(dev, |name| name == "eth0"), (1000, 200));
        assert_eq!(network_bytes(dev, |_| false), (1010, 220));

        let previous = Counters {
            time: Instant::now(),
            busy: 160,
            total: 1000,
            received: 1000,
            sent: 200,
        };
        let now = Counters {
            time: previous.time + Duration::from_secs(2),
            busy: 200,
            total: 1160,
            received: 5000,
            sent: 200,
        };
        let machine = now.usage_since(&previous);
        assert_eq!(
            (machine.processors, machine.received_bytes_per_s),
            (0.25, 2000.0)
        );
        assert_eq!(previous.usage_since(&previous).processors, 0.0);
    }

    #[test]
    fn each_reading_is_sent_once() {
        let (sender, receiver) = watch::channel(MachineUse::default());
        let mut usage_reporter = UsageReporter(receiver);
        assert_eq!(usage_reporter.heartbeat().machine, None);
        let machine = MachineUse {
            processors: 0.5,
            ..MachineUse::default()
        };
        sender.send_replace(machine.clone());
        assert_eq!(usage_reporter.heartbeat().machine, Some(machine));
        assert_eq!(usage_reporter.heartbeat().machine, None);
    }
}
