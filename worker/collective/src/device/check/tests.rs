//! Tests of the self-test itself, using fake devices. It must pass on healthy devices and locate an
//! injected error.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Mutex;
use std::thread;

use super::*;
use crate::device::memory::{self, Device, InMemoryTransport};

/// The fake transfer backends, indexed by generation and then by rank.
type Fabrics = [Mutex<Vec<Option<InMemoryTransport>>>; 2];

struct FakeDevice<'a> {
    device: Device,
    fabrics: &'a Fabrics,
    /// Whether to corrupt one element of each sum.
    corrupts_sums: bool,
}

impl Kernels for FakeDevice<'_> {
    fn sum(
        &mut self,
        parts: &[Region],
        adds: &[crate::device::Add],
        output: Region,
    ) -> Result<(), String> {
        self.device.sum(parts, adds, output)?;
        if self.corrupts_sums && output.num_elements > 0 {
            let last = output.slice(output.num_elements - 1..output.num_elements);
            let written = self.device.write(last, &[0.123]);
            written.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        Ok(())
    }
}

impl TestDevice for FakeDevice<'_> {
    fn alloc(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError> {
        Ok(self.device.alloc(num_elements))
    }

    fn write(&mut self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError> {
        self.device.write(region, values)
    }

    fn read(&mut self, region: Region) -> Result<Vec<f32>, DeviceTransportError> {
        self.device.read(region)
    }

    fn kernels(&mut self) -> &mut dyn Kernels {
        self
    }

    fn connect(
        &mut self,
        group: &mut Group,
        _: Duration,
    ) -> Result<Option<Box<dyn DeviceTransport>>, Error> {
        let world = group.membership();
        if world.size == 1 {
            return Ok(None);
        }
        let generation = usize::try_from(world.generation.0).expect("a small number");
        let mut fabric = self.fabrics[generation - 1].lock().expect("no panic");
        let transport = fabric[Membership::index(world.rank)].take();
        Ok(Some(Box::new(transport.expect("each rank connects once"))))
    }

    fn name(&self) -> String {
        "host buffers".to_owned()
    }

    fn crash(&mut self, group: DeviceGroup) {
        group.simulate_crash();
    }
}

fn check(size: u32, wrong: Option<u32>) -> Vec<Result<Report, CheckError>> {
    let devices: Vec<Device> = (0..size).map(|_| Device::new()).collect();
    let fabric = |devices: &[Device]| {
        let (_, transports) = memory::transports(devices);
        Mutex::new(transports.into_iter().map(Some).collect::<Vec<_>>())
    };
    let fabrics = [fabric(&devices), fabric(&devices[..devices.len() - 1])];
    let options = CheckOptions {
        sizes: vec![1000, 300_000],
        num_repeats: 3,
        bucket_elements: 1 << 17,
        // The machine may be busy with other tests.
        max_detection_time: Duration::from_secs(10),
        detect_timeout: Duration::from_secs(30),
        ..CheckOptions::default()
    };
    let devices = Mutex::new(devices.into_iter().map(Some).collect::<Vec<_>>());
    check_all(size, &options, |rank| FakeDevice {
        device: devices.lock().expect("no panic")[Membership::index(rank)]
            .take()
            .expect("each rank has a device"),
        fabrics: &fabrics,
        corrupts_sums: wrong == Some(rank.0),
    })
}

/// Runs the check for all ranks of a world, each with its own device and thread.
pub(in crate::device) fn check_all<R: TestDevice>(
    size: u32,
    options: &CheckOptions,
    device: impl Fn(RankId) -> R + Sync,
) -> Vec<Result<Report, CheckError>> {
    let local = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let listeners: Vec<Listener> = (0..size)
        .map(|_| Listener::bind(local).expect("a free port"))
        .collect();
    let peers: Vec<SocketAddr> = listeners.iter().map(Listener::addr).collect();
    thread::scope(|scope| {
        let peers = &peers;
        let device = &device;
        let threads: Vec<_> = (0..size)
            .map(RankId)
            .zip(listeners)
            .map(|(rank, listener)| {
                scope.spawn(move || run(&mut device(rank), &listener, rank, peers, options))
            })
            .collect();
        let joined = threads.into_iter().map(thread::ScopedJoinHandle::join);
        joined.map(|result| result.expect("no panic")).collect()
    })
}

#[test]
fn healthy_world_passes_and_survives_a_killed_rank() {
    for size in [2, 3] {
        let reports = check(size, None);
        for (rank, report) in (0..size).zip(reports) {
            let report = report.expect("the check passes");
            assert_eq!(report.timings.len(), 4);
            assert!(report.timings.iter().all(|timing| timing.median.is_some()));
            let is_victim = rank == size - 1;
            assert_eq!(report.detection_time.is_none(), is_victim);
            assert_eq!(report.reconnect_time.is_none(), is_victim);
            let text = report.to_string();
            assert!(
                text.starts_with(&format!("rank {rank} of {size}: host buffers\n")),
                "{text}"
            );
            assert!(text.contains("canonical     300000 elements"), "{text}");
            assert_eq!(
                text.contains("detected a killed peer"),
                !is_victim,
                "{text}"
            );
        }
    }
}

#[test]
fn wrong_sum_is_reported_with_its_index() {
    let results = check(2, Some(1));
    let wrong: Vec<String> = results
        .into_iter()
        .filter_map(|result| match result {
            Err(CheckError::WrongResult { detail }) => Some(detail),
            _ => None,
        })
        .collect();
    // Rank 1 owns the last chunk, so the last element is wrong on both ranks.
    assert!(!wrong.is_empty());
    for detail in wrong {
        assert!(
            detail.starts_with("element 999 of 1000 (Canonical) is 0.123"),
            "{detail}"
        );
    }
}
