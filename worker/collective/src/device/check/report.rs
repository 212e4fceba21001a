//! The measurements from a check, and their human-readable form.

use std::fmt;
use std::time::Duration;

use crate::device::Mode;
use crate::membership::Membership;

/// The timing of a reduction with one length and mode.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Timing {
    /// The summation order.
    pub mode: Mode,
    /// The length of the vector.
    pub num_elements: usize,
    /// The median time per reduction, or `None` if no reduction was timed.
    pub median: Option<Duration>,
}

impl Timing {
    /// Returns the throughput: the vector's size in bytes divided by the median time.
    #[must_use]
    pub fn bytes_per_second(&self) -> Option<f64> {
        let seconds = self.median?.as_secs_f64();
        let num_bytes = (self.num_elements * size_of::<f32>()) as f64;
        (seconds > 0.0).then(|| num_bytes / seconds)
    }
}

/// The measurements of one rank.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// The library and the device that moved the vectors.
    pub name: String,
    /// This rank's membership in the initial process group.
    pub world: Membership,
    /// The time that the devices took to connect.
    pub connect_time: Duration,
    /// The reductions that were timed, in order.
    pub timings: Vec<Timing>,
    /// The time that a reduction took to fail after a peer was killed.
    pub detection_time: Option<Duration>,
    /// The time that the surviving ranks' devices took to reconnect.
    pub reconnect_time: Option<Duration>,
}

impl Report {
    pub(super) fn new(name: String, world: Membership, connect_time: Duration) -> Self {
        Self {
            name,
            world,
            connect_time,
            timings: Vec::new(),
            detection_time: None,
            reconnect_time: None,
        }
    }
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Membership { rank, size, .. } = self.world;
        writeln!(f, "rank {rank} of {size}: {}", self.name)?;
        writeln!(f, "  devices connected in {:.1} ms", ms(self.connect_time))?;
        for timing in &self.timings {
            let Some(median) = timing.median else {
                continue;
            };
            let rate = timing.bytes_per_second().unwrap_or_default() / 1e9;
            let mode = match timing.mode {
                Mode::Canonical => "canonical",
                Mode::Fast => "fast",
            };
            let num_elements = timing.num_elements;
            let median = ms(median);
            writeln!(
                f,
                "  {mode:<9} {num_elements:>10} elements {median:>10.3} ms {rate:>8.3} GB/s"
            )?;
        }
        if let Some(detection_time) = self.detection_time {
            writeln!(
                f,
                "  detected a killed peer in {:.1} ms",
                ms(detection_time)
            )?;
        }
        if let Some(reconnect_time) = self.reconnect_time {
            writeln!(
                f,
                "  reconnected without it in {:.1} ms",
                ms(reconnect_time)
            )?;
        }
        Ok(())
    }
}
