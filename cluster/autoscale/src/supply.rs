//! The room on present and possible machines, and the packing of ranks into it.

use crate::observation::{Service, Worker};
use crate::shape::{Needs, Shape};

/// The time for which an offline worker still counts. All workers reconnect after a failover.
const RECONNECT_MS: u64 = 30_000;

/// The state of a machine. Ranks go to the earliest, so that idle machines stay idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Busy,
    Idle,
    Booting,
    NotCreated,
}

/// The room on one machine.
#[derive(Debug)]
pub(crate) struct Offer {
    pub(crate) name: String,
    /// `None` for a worker outside all pools.
    pub(crate) pool: Option<usize>,
    pub(crate) stage: Stage,
    pub(crate) room: Shape,
    /// The first job that counts on the machine.
    pub(crate) claim: Option<Claim>,
}

/// A job's reason to want a machine.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) job: String,
    pub(crate) reason: String,
}

/// Positions in a list of offers, each with a number of ranks.
pub(crate) type Packing = Vec<(usize, u32)>;

impl Offer {
    /// Returns the offer of a worker, if it takes ranks.
    pub(crate) fn of_worker(name: &str, worker: &Worker, pool: Option<usize>) -> Option<Self> {
        let stage = match worker.offline_ms {
            Some(RECONNECT_MS..) => return None,
            Some(_) => Stage::Booting,
            None if worker.is_busy => Stage::Busy,
            None => Stage::Idle,
        };
        (worker.service == Service::Available).then(|| Self {
            name: name.to_owned(),
            pool,
            stage,
            room: worker.free.clone(),
            claim: None,
        })
    }

    /// Returns the number of ranks that fit.
    pub(crate) fn capacity(&self, needs: &Needs) -> u32 {
        if needs
            .resources
            .exclude
            .iter()
            .any(|name| name.as_str() == self.name)
        {
            return 0;
        }
        self.room.fit(needs).unwrap_or(0)
    }
}

/// Places all of the ranks on the first offers with room, given the capacity of each.
pub(crate) fn pack(capacities: Packing, num_ranks: u32, needs: &Needs) -> Option<Packing> {
    let smallest_share = if needs.resources.single_machine {
        num_ranks
    } else {
        1
    };
    let mut packing = Packing::new();
    let mut num_left = num_ranks;
    for (position, capacity) in capacities {
        let share = capacity.min(num_left);
        if share >= smallest_share {
            packing.push((position, share));
            num_left -= share;
        }
    }
    (num_left == 0).then_some(packing)
}
