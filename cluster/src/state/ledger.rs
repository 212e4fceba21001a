//! The ledger of a job: a hash chain with one entry for every world that the job has had.

use super::hash::FieldHasher;
use super::world::Placement;
use crate::device::{Device, NumericsClass};
use crate::ids::{Generation, History, Step};

/// The record of one world at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    /// The job's history id, which increases at each rollback or resubmission.
    pub history: History,
    /// The number of the world within its job.
    pub generation: Generation,
    /// The first step that the world ran.
    pub first_step: Step,
    /// The placement of each rank.
    pub ranks: Vec<Placement>,
    /// The build and kind of hardware that the world's workers had registered; `None` if unknown.
    pub class: Option<NumericsClass>,
    /// The reason for starting the world, in one sentence.
    pub reason: String,
    /// The start time, in milliseconds since the epoch.
    pub stamp_ms: u64,
    /// The result of [`LedgerEntry::chained_hash`] for the previous entry's hash.
    pub hash: String,
}

impl LedgerEntry {
    /// Returns BLAKE3, in hex, over this entry and the previous entry's hash. The result identifies
    /// the ledger up to this entry.
    #[must_use]
    pub fn chained_hash(&self, previous_hash: &str) -> String {
        let mut hasher = FieldHasher::default();
        hasher.text(previous_hash);
        let numbers = [
            self.history.0,
            self.generation.0,
            self.first_step.0,
            self.stamp_ms,
            self.ranks.len() as u64,
        ];
        hasher.numbers(&numbers);
        for rank in &self.ranks {
            let range = rank.shards;
            let location = &rank.location;
            hasher.text(location.worker.as_str());
            let process = rank.process.0;
            let incarnation = location.incarnation.0;
            hasher.numbers(&[process, incarnation, range.start.into(), range.end.into()]);
            // CPU devices are not hashed, so that ledgers that predate GPU support keep their
            // hashes.
            if let Device::Cuda(_) = location.device {
                hasher.text(&location.device.to_string());
            }
        }
        let class = self.class.as_ref();
        let parts = class.map(|class| [&class.build, &class.canary, &class.libc, &class.cpu]);
        parts.iter().flatten().for_each(|part| hasher.text(part));
        let gpu = class.map(|class| &class.gpu);
        gpu.into_iter()
            .filter(|gpu| !gpu.is_empty())
            .for_each(|gpu| hasher.text(gpu));
        hasher.text(&self.reason);
        hasher.hex()
    }
}
