//! Finds the ranks that block a script, from the statuses of all ranks.
//!
//! A script hangs if a rank waits in a collective, and none of the ranks that it depends on
//! advances its own collectives. Slow work on all ranks is therefore no hang, because no rank
//! waits. Neither is a wait for a subgroup that keeps communicating.

use std::collections::{BTreeMap, BTreeSet};

use super::status::{Activity, RankStatus};

/// The name of PyTorch's default process group.
const DEFAULT_GROUP: &str = "0";

/// Shorter waits are not diagnosed.
const MIN_WAIT_MS: u64 = 5000;

/// The maximum number of different activities that are listed for blocking or for waiting ranks.
const MAX_CLAUSES: usize = 3;

/// A lack of progress, and its cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hang {
    /// The rank that most likely causes it.
    pub rank: u32,
    /// The time for which it has lasted.
    pub duration_ms: u64,
    /// The activities and source lines of the ranks involved, starting with `rank`.
    pub reason: String,
    /// Whether a rank is known to be blocked. Otherwise the cause may be slow work on all ranks.
    pub(super) is_blocked: bool,
    /// A line at which ranks are waiting. It identifies a wait that recurs.
    pub(super) location: Option<String>,
}

/// Returns the longest hang, given the status of every rank in rank order.
#[must_use]
pub fn diagnose(statuses: &[RankStatus]) -> Option<Hang> {
    let world = World::new(statuses);
    // The rank that has waited longest in each process group.
    let mut waiters: Vec<usize> = world.waits.keys().copied().collect();
    waiters.retain(|rank| statuses[*rank].still_ms >= MIN_WAIT_MS);
    waiters.sort_by_key(|rank| statuses[*rank].still_ms);
    let waiters = waiters.into_iter().map(|rank| (world.waits[&rank], rank));
    let waiters: BTreeMap<Group<'_>, usize> = waiters.collect();
    let hangs = waiters.into_values().map(|rank| world.explain_wait(rank));
    let hangs = world.stopped().into_iter().chain(hangs);
    let longest = hangs
        .filter(|hang| hang.duration_ms >= MIN_WAIT_MS)
        .max_by_key(|hang| (hang.is_blocked, hang.duration_ms));
    longest.or_else(|| world.idle())
}

/// Formats ascending ranks as `rank 1` or `ranks 0, 2-7`.
#[must_use]
pub fn name_ranks(ranks: &[usize]) -> String {
    let runs = ranks.chunk_by(|rank, next| rank + 1 == *next);
    let runs = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    let noun = if ranks.len() == 1 { "rank" } else { "ranks" };
    format!("{noun} {}", runs.collect::<Vec<_>>().join(", "))
}

/// The name of a process group. An unknown group is assumed to have all ranks.
type Group<'a> = Option<&'a str>;

struct World<'a> {
    statuses: &'a [RankStatus],
    /// The process group of each waiting rank.
    waits: BTreeMap<usize, Group<'a>>,
}

impl<'a> World<'a> {
    fn new(statuses: &'a [RankStatus]) -> Self {
        let mut lowest: BTreeMap<&String, u64> = BTreeMap::new();
        for (group, count) in statuses.iter().flat_map(|status| &status.counts) {
            let lowest = lowest.entry(group).or_insert(*count);
            *lowest = (*lowest).min(*count);
        }
        let waits = statuses.iter().enumerate().filter_map(|(rank, status)| {
            let group = match &status.activity {
                Activity::Waiting(wait) => wait.group.as_deref(),
                // The rank waits if it has issued a collective that another member has not.
                Activity::InDdp => {
                    let mut counts = status.counts.iter();
                    let (group, _) = counts.find(|(group, count)| **count > lowest[*group])?;
                    Some(group.as_str())
                }
                _ => return None,
            };
            Some((rank, group))
        });
        Self {
            statuses,
            waits: waits.collect(),
        }
    }

    fn ranks(&self, filter: impl Fn(&RankStatus) -> bool) -> Vec<usize> {
        let ranks = 0..self.statuses.len();
        ranks.filter(|rank| filter(&self.statuses[*rank])).collect()
    }

    /// Returns the members of a group, and those of all groups in which such members wait.
    fn dependencies(&self, group: Group<'a>) -> BTreeSet<usize> {
        let mut ranks = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut groups = vec![group];
        while let Some(group) = groups.pop() {
            if !visited.insert(group) {
                continue;
            }
            // A rank that froze right after its start has reported no groups.
            let members = self.ranks(|status| {
                status.counts.is_empty()
                    || group.is_none_or(|name| status.counts.contains_key(name))
            });
            groups.extend(members.iter().filter_map(|rank| self.waits.get(rank)));
            ranks.extend(members);
        }
        ranks
    }

    fn explain_wait(&self, waiter: usize) -> Hang {
        let ranks = self.dependencies(self.waits[&waiter]);
        let quiet_ms = ranks.iter().map(|rank| self.statuses[*rank].quiet_ms);
        let duration_ms = quiet_ms.fold(self.statuses[waiter].still_ms, u64::min);
        let (waiting, blocking): (Vec<usize>, Vec<usize>) =
            (ranks.into_iter()).partition(|rank| self.waits.contains_key(rank));
        let is_blocked = waiting.iter().any(|rank| {
            !matches!(&self.statuses[*rank].activity, Activity::Waiting(wait) if wait.may_be_async)
        });
        let waiting = self.clauses(&waiting);
        let blocking = self.clauses(&blocking);
        let reason = match (blocking.len(), waiting.len()) {
            (0, 1) => format!("{}, and no rank is missing", join(&waiting)),
            (0, _) => format!("the ranks wait for each other: {}", join(&waiting)),
            _ => format!("{}; {}", join(&blocking), join(&waiting)),
        };
        let first = blocking.first().or(waiting.first());
        Hang {
            rank: first.map_or(waiter, |(rank, _)| *rank) as u32,
            duration_ms,
            reason,
            is_blocked,
            location: (self.waits.keys().next())
                .and_then(|rank| self.statuses[*rank].location.clone()),
        }
    }

    /// A stopped process is a hang even if no rank waits for it.
    fn stopped(&self) -> Option<Hang> {
        let ranks = self.ranks(|status| matches!(status.activity, Activity::Stopped { .. }));
        let durations = ranks.iter().map(|rank| self.statuses[*rank].still_ms);
        Some(Hang {
            duration_ms: durations.max()?,
            rank: ranks[0] as u32,
            reason: join(&self.clauses(&ranks)),
            is_blocked: true,
            location: None,
        })
    }

    fn idle(&self) -> Option<Hang> {
        let ranks = self.ranks(|status| !status.counts.is_empty());
        let durations = self.statuses.iter().map(|status| status.idle_ms);
        let duration_ms = durations.min().filter(|ms| *ms >= MIN_WAIT_MS)?;
        let clauses = self.clauses(&ranks);
        let (rank, _) = clauses.first()?;
        Some(Hang {
            rank: *rank as u32,
            duration_ms,
            reason: format!("every rank is idle: {}", join(&clauses)),
            is_blocked: false,
            location: self.statuses[*rank].location.clone(),
        })
    }

    /// Describes each set of ranks with the same activity, with its lowest rank. The smallest set
    /// comes first.
    fn clauses(&self, ranks: &[usize]) -> Vec<(usize, String)> {
        let mut sets: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for rank in ranks {
            sets.entry(self.describe(*rank)).or_default().push(*rank);
        }
        let mut sets: Vec<_> = sets.into_iter().collect();
        sets.sort_by_key(|(_, ranks)| (ranks.len(), ranks[0]));
        let clauses = sets.into_iter().map(|(activity, ranks)| {
            let verb = if ranks.len() == 1 { "is" } else { "are" };
            (
                ranks[0],
                format!("{} {verb} {activity}", name_ranks(&ranks)),
            )
        });
        clauses.collect()
    }

    fn describe(&self, rank: usize) -> String {
        let status = &self.statuses[rank];
        let group = self.waits.get(&rank);
        let mut text = match &status.activity {
            Activity::Waiting(wait) => format!("waiting in {}", wait.operation),
            Activity::InDdp if group.is_some() => "waiting in a collective".to_owned(),
            Activity::Running | Activity::InDdp if status.idle_ms > 0 => "blocked".to_owned(),
            Activity::Running | Activity::InDdp => "running".to_owned(),
            Activity::Loading => "loading data".to_owned(),
            Activity::HoldingGil => "holding the GIL".to_owned(),
            Activity::Stopped { pid } => format!("stopped by a signal (process {pid})"),
            Activity::Starting => "yet to call init_process_group".to_owned(),
            Activity::Exited => "past the end of the script".to_owned(),
        };
        if let Some(name) = group
            .copied()
            .flatten()
            .filter(|name| *name != DEFAULT_GROUP)
        {
            text += &format!(" of process group {name}");
        }
        if let Some(location) = &status.location {
            text += &format!(" at {location}");
        }
        text
    }
}

fn join(clauses: &[(usize, String)]) -> String {
    let listed = clauses.iter().take(MAX_CLAUSES);
    let mut texts: Vec<&str> = listed.map(|(_, text)| text.as_str()).collect();
    if clauses.len() > MAX_CLAUSES {
        texts.push("...");
    }
    texts.join("; ")
}

#[cfg(test)]
mod tests;
