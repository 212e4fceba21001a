//! Offers: the descriptions of available resources that ranks exchange before they partition a
//! model among themselves. The planner's input is derived from the offers, which are encoded as
//! little-endian 64-bit words.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::partition::{Link, MemoryLimit, Rank, SectionTime, Timings};
use muster_cluster::segments::NUM_SEGMENTS;
use muster_cluster::tree::IndexRange;

/// The resources currently available to a rank's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resources {
    /// Identifies the rank's CPUs or GPU. Ranks that share them have the same id.
    pub compute_id: u64,
    /// The number of ranks that can run at once on the shared CPUs or GPU.
    pub num_slots: u64,
    pub host: Memory,
    /// The GPU memory, if the rank uses a GPU.
    pub device: Option<Memory>,
}

/// A memory pool that several ranks may share: that of a machine, a cgroup or a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Identifies the pool. Ranks that share it have the same id.
    pub pool: u64,
    /// The unused memory.
    pub free_bytes: u64,
    /// The memory used by this rank.
    pub own_bytes: u64,
}

/// The information that a rank sends its peers before they choose a parallel layout.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Offer {
    pub(crate) resources: Resources,
    pub(crate) segments: BTreeSet<u32>,
    pub(crate) is_stopped: bool,
    pub(crate) has_timings: bool,
    /// The network performance measured in an earlier process group.
    pub(crate) link: Option<Link>,
}

impl Offer {
    pub(crate) fn encode(&self) -> Vec<u64> {
        let Resources {
            compute_id,
            num_slots,
            host,
            device,
        } = self.resources;
        let segments = self.segments.iter().map(|segment| 1 << segment).sum();
        let memory = |memory: Memory| [memory.pool, memory.free_bytes, memory.own_bytes];
        let link = self.link.unwrap_or(Link::FREE);
        [
            [compute_id, num_slots, segments],
            [self.is_stopped, self.has_timings, device.is_some()].map(u64::from),
            [
                self.link.is_some().into(),
                link.latency_s.to_bits(),
                link.bytes_per_s.to_bits(),
            ],
            memory(host),
            memory(device.unwrap_or_default()),
        ]
        .concat()
    }

    pub(crate) fn decode(words: &[u64]) -> Option<Self> {
        let (&[[compute_id, num_slots, segments], flags, link, host, device], []) =
            words.as_chunks()
        else {
            return None;
        };
        let [is_stopped, has_timings, has_device] = flags.map(|flag| flag != 0);
        let memory = |[pool, free_bytes, own_bytes]: [u64; 3]| Memory {
            pool,
            free_bytes,
            own_bytes,
        };
        Some(Self {
            resources: Resources {
                compute_id,
                num_slots,
                host: memory(host),
                device: has_device.then(|| memory(device)),
            },
            segments: (0..NUM_SEGMENTS)
                .filter(|segment| segments >> segment & 1 == 1)
                .collect(),
            is_stopped,
            has_timings,
            link: (link[0] != 0).then(|| Link {
                latency_s: f64::from_bits(link[1]),
                bytes_per_s: f64::from_bits(link[2]),
            }),
        })
    }
}

impl Resources {
    /// Returns the memory available to this rank if it does not share its pools.
    pub(crate) fn memory_limit(&self) -> MemoryLimit {
        let total = |memory: Memory| memory.free_bytes.saturating_add(memory.own_bytes);
        MemoryLimit {
            host_bytes: total(self.host),
            device_bytes: self.device.map(total),
        }
    }
}

/// Returns each rank's resources and assigned shards. A memory pool is split equally among its
/// ranks.
pub(crate) fn ranks(offers: &[Offer], shards: &[IndexRange]) -> Vec<Rank> {
    let resources = || offers.iter().map(|offer| offer.resources);
    let hosts = per_rank_bytes(resources().map(|item| item.host));
    let devices = per_rank_bytes(resources().filter_map(|item| item.device));
    let mut contention: BTreeMap<u64, f64> = BTreeMap::new();
    for item in resources() {
        *contention.entry(item.compute_id).or_default() += 1.0 / item.num_slots.max(1) as f64;
    }
    let ranks = offers.iter().zip(shards).map(|(offer, &shards)| Rank {
        memory_limit: MemoryLimit {
            host_bytes: hosts[&offer.resources.host.pool],
            device_bytes: offer.resources.device.map(|device| devices[&device.pool]),
        },
        shards,
        num_segments: offer.segments.len() as u32,
        oversubscription: contention[&offer.resources.compute_id].max(1.0),
    });
    ranks.collect()
}

/// Returns the bytes available per rank in each pool.
fn per_rank_bytes(memories: impl Iterator<Item = Memory>) -> BTreeMap<u64, u64> {
    let mut pools: BTreeMap<u64, Vec<Memory>> = BTreeMap::new();
    for memory in memories {
        pools.entry(memory.pool).or_default().push(memory);
    }
    let shares = pools.into_iter().map(|(pool, ranks)| {
        let free = ranks
            .iter()
            .map(|item| item.free_bytes)
            .min()
            .unwrap_or_default();
        let total = ranks
            .iter()
            .map(|item| item.own_bytes)
            .fold(free, u64::saturating_add);
        (pool, total / ranks.len() as u64)
    });
    shares.collect()
}

pub(crate) fn encode_timings(timings: &Timings) -> Vec<u64> {
    let sections = timings
        .sections
        .iter()
        .flat_map(|time| [time.forward_s, time.backward_s, time.forward_backward_s]);
    sections
        .chain([timings.update_s, timings.copy_s])
        .map(f64::to_bits)
        .collect()
}

pub(crate) fn decode_timings(words: &[u64], num_sections: usize) -> Option<Timings> {
    let times: Vec<f64> = words.iter().copied().map(f64::from_bits).collect();
    let (sections, &[update_s, copy_s]) = times.as_chunks() else {
        return None;
    };
    let is_valid =
        sections.len() == num_sections && times.iter().all(|time| time.is_normal() && *time > 0.0);
    let sections = sections
        .iter()
        .map(|&[forward_s, backward_s, forward_backward_s]| SectionTime {
            forward_s,
            backward_s,
            forward_backward_s,
        });
    is_valid.then(|| Timings {
        sections: sections.collect(),
        update_s,
        copy_s,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(pool: u64, own_bytes: u64) -> Offer {
        let host = Memory {
            pool,
            free_bytes: 600,
            own_bytes,
        };
        Offer {
            resources: Resources {
                compute_id: pool,
                num_slots: 1,
                host,
                device: None,
            },
            segments: [0, 31].into(),
            is_stopped: false,
            has_timings: true,
            link: Some(Link::FREE),
        }
    }

    #[test]
    fn ranks_on_one_machine_share_its_memory_and_cpus() {
        let ranks = ranks(
            &[offer(1, 100), offer(2, 100), offer(1, 300)],
            &[IndexRange::new(0, 1); 3],
        );
        let actual: Vec<_> = ranks
            .iter()
            .map(|rank| (rank.memory_limit.host_bytes, rank.oversubscription))
            .collect();
        assert_eq!(actual, [(500, 2.0), (700, 1.0), (500, 2.0)]);
    }

    #[test]
    fn offer_round_trips_and_truncated_offers_are_rejected() {
        let mut offer = offer(1, 2);
        offer.resources.device = Some(Memory::default());
        let words = offer.encode();
        assert_eq!(Offer::decode(&words), Some(offer));
        assert!((0..words.len()).all(|end| Offer::decode(&words[..end]).is_none()));
        assert_eq!(decode_timings(&[f64::NAN.to_bits(); 5], 1), None);
    }
}
