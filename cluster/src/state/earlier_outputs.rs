//! Chooses the stored files with which a script continues on each worker of its current world.
//!
//! Files go with a rank's number. Each number gets the newest complete archive of a directory in which
//! it has run. A worker also gets those of the other numbers, for a script that reads its peers' files.

use std::collections::{BTreeMap, BTreeSet};

use super::{Job, LedgerEntry, StoredOutputs};
use crate::ids::{FolderId, Generation, WorkerName};

/// The size above which a worker gets none of its peers' files, except those of rank 0 and of the ranks
/// that a resize has removed. A move would otherwise grow with the square of the number of ranks.
const MAX_OPTIONAL_BYTES: u64 = 16_000_000_000;

/// The stored files with which a script continues on one worker.
#[derive(Debug, PartialEq, Eq)]
pub struct EarlierOutputs<'a> {
    /// The world before the current one.
    pub previous_generation: Generation,
    /// The first world in which the worker has had its current ranks. A directory that was prepared
    /// for it, or for a later one, needs nothing.
    pub generation: Generation,
    /// A later archive takes precedence.
    pub archives: Vec<&'a StoredOutputs>,
    /// The number of the worker's first rank.
    pub first_rank: u32,
    /// Whether the last archive is that rank's.
    pub has_own: bool,
    /// Whether the rank has shared that directory with one that is now on another worker.
    pub is_split: bool,
    /// The files that the worker does not get, with the reasons.
    pub problems: Vec<String>,
}

/// A script's current world, and the files that the worlds before it have left.
#[derive(Debug)]
pub struct Move<'a> {
    /// The worlds that have used the current folder, oldest first. The last one is the current one.
    worlds: &'a [LedgerEntry],
    /// The entries of each worker, oldest first.
    entries: BTreeMap<&'a str, Vec<Entry<'a>>>,
}

#[derive(Debug)]
struct Entry<'a> {
    stored: &'a StoredOutputs,
    is_reachable: bool,
}

/// The fate of the files that one worker had in one world.
enum Finding<'a> {
    Stored(&'a StoredOutputs),
    /// The script has written none, or it was never started there.
    Nothing {
        has_run: bool,
    },
    Missing(&'a str),
}

impl Job {
    /// Returns the move of a script that has run before. `folder` is its current one, and
    /// `is_reachable` says whether an entry's archive can be fetched.
    #[must_use]
    pub fn current_move(
        &self,
        folder: FolderId,
        is_reachable: impl Fn(&StoredOutputs) -> bool,
    ) -> Option<Move<'_>> {
        if !self.spec.is_script() || !self.outputs.is_enabled {
            return None;
        }
        let first = self.ledger.partition_point(|it| {
            it.history < self.earlier_folders.first_history
                || it.generation <= self.outputs.discarded_generation
        });
        let worlds = &self.ledger[first..];
        let mut entries = BTreeMap::<_, Vec<_>>::new();
        for stored in self.outputs.stored.iter().filter(|it| it.is_in(folder)) {
            let is_reachable = is_reachable(stored);
            let entry = Entry {
                stored,
                is_reachable,
            };
            entries.entry(&*stored.worker).or_default().push(entry);
        }
        (worlds.len() > 1).then_some(Move { worlds, entries })
    }

    /// Returns the names of the archives that a worker's new and complete one makes unnecessary.
    /// `absorbed` has the last world of each directory whose files it has received, by id.
    #[must_use]
    pub fn superseded_outputs(
        &self,
        new: &StoredOutputs,
        absorbed: &BTreeMap<u64, Generation>,
    ) -> Vec<String> {
        let is_complete = new.file.is_some() && !new.is_incomplete();
        let Some(taken) = self.numbers_in(new).filter(|_| is_complete) else {
            return Vec::new();
        };
        let is_superseded = |old: &&StoredOutputs| {
            !old.is_incomplete()
                && absorbed.get(&old.directory_id).copied() >= old.last_world
                && self.numbers_in(old).is_some_and(|it| it.is_subset(&taken))
        };
        let superseded = self.outputs.stored.iter().filter(is_superseded);
        (superseded.filter_map(|it| Some(it.file.as_ref()?.name.clone()))).collect()
    }

    /// Returns the names of a worker's earlier archives that its `new` one must not replace, because
    /// they are the last stored files of other ranks.
    pub(crate) fn outputs_of_other_ranks(&self, new: &StoredOutputs) -> BTreeSet<String> {
        let Some(taken) = self.numbers_in(new).filter(|_| self.spec.is_script()) else {
            return BTreeSet::new();
        };
        let earlier = self
            .outputs
            .stored
            .iter()
            .filter(|it| it.worker == new.worker);
        let others =
            earlier.filter(|it| self.numbers_in(it).is_some_and(|it| !it.is_subset(&taken)));
        (others.filter_map(|it| Some(it.file.as_ref()?.name.clone()))).collect()
    }

    /// Returns the numbers of the ranks that had last run in an entry's directory.
    fn numbers_in(&self, entry: &StoredOutputs) -> Option<BTreeSet<usize>> {
        let mut worlds = self.ledger.iter().rev();
        let world = worlds.find(|it| Some(it.generation) == entry.last_world)?;
        Some(BTreeSet::from_iter(numbers_of(world, &entry.worker)))
    }
}

impl<'a> Move<'a> {
    /// Returns the archives of the ranks that are not where they were in the previous world.
    #[must_use]
    pub fn needed_archives(&self) -> Vec<&'a StoredOutputs> {
        let [.., previous, current] = self.worlds else {
            return Vec::new();
        };
        let numbers = 0..previous.ranks.len();
        let moved = numbers.filter(|it| holder(previous, *it) != holder(current, *it));
        (moved.filter_map(|it| self.source_of(it, current.generation, &mut None))).collect()
    }

    /// Returns the files for a worker of the current world.
    #[must_use]
    pub fn outputs_for(&self, worker: &WorkerName) -> EarlierOutputs<'a> {
        let current = &self.worlds[self.worlds.len() - 1];
        let own = numbers_of(current, worker.as_str());
        let is_same = |world: &&LedgerEntry| {
            world.ranks.len() == current.ranks.len() && numbers_of(world, worker.as_str()) == own
        };
        let first = self.worlds.len() - self.worlds.iter().rev().take_while(is_same).count();
        let before = &self.worlds[first.saturating_sub(1)];
        let mut outputs = EarlierOutputs {
            previous_generation: self.worlds[self.worlds.len() - 2].generation,
            generation: self.worlds[first].generation,
            archives: Vec::new(),
            first_rank: own.first().map_or(0, |it| *it as u32),
            has_own: false,
            is_split: false,
            problems: Vec::new(),
        };
        // The stored files of a number that returns are outdated if rank 0 has run since.
        let age = |number| last_world(self.source_of(number, current.generation, &mut None)?);
        let (kept, new): (Vec<usize>, Vec<usize>) =
            (own.iter()).partition(|it| **it < before.ranks.len() || age(**it) >= age(0));
        let others = (0..before.ranks.len()).filter(|it| !own.contains(it));
        let mut optional = Vec::new();
        for number in kept.iter().copied().chain(others).chain(new) {
            // Rank 0 reports the losses of the numbers that are gone.
            let is_reported =
                own.contains(&number) || own.first() == Some(&0) && number >= current.ranks.len();
            let mut problem = None;
            let source = self.source_of(number, before.generation, &mut problem);
            let problem = problem.filter(|it| is_reported && !outputs.problems.contains(it));
            outputs.problems.extend(problem);
            let Some(source) = source else { continue };
            let is_outdated = last_world(source) < Some(before.generation)
                && !own.contains(&number)
                && holder(before, number) == holder(current, number);
            if !is_outdated && !outputs.archives.iter().any(|it| std::ptr::eq(*it, source)) {
                if kept.first() == Some(&number) {
                    outputs.has_own = true;
                    outputs.is_split = self.numbers_in(source).iter().any(|it| !own.contains(it));
                }
                outputs.archives.push(source);
                let is_orphaned = current.ranks.len() != before.ranks.len()
                    && holder(before, number) != holder(current, number);
                let is_required = number == 0 || own.contains(&number) || is_orphaned;
                optional.extend((!is_required).then_some(source));
            }
        }
        let files = optional.iter().flat_map(|it| it.files());
        let sizes = BTreeMap::from_iter(files.map(|it| (&it.name, it.bytes))).into_values();
        if sizes.fold(0, u64::saturating_add) > MAX_OPTIONAL_BYTES {
            (outputs.archives).retain(|it| !optional.iter().any(|other| std::ptr::eq(*it, *other)));
        }
        outputs.archives.reverse();
        outputs
    }

    /// Returns the ranks that an entry's files belong to. For an earlier release, its name gives the world.
    fn numbers_in(&self, entry: &StoredOutputs) -> Vec<usize> {
        let mut worlds = self.worlds.iter().rev();
        let world = worlds.find(|it| Some(it.generation) <= last_world(entry));
        world.map_or_else(Vec::new, |it| numbers_of(it, &entry.worker))
    }

    /// Returns the newest archive with the files of a rank's number. Describes in `problem` the newest
    /// files that it lacks, unless they are from before the world `since`.
    fn source_of(
        &self,
        number: usize,
        mut since: Generation,
        problem: &mut Option<String>,
    ) -> Option<&'a StoredOutputs> {
        let (current, earlier) = self.worlds.split_last()?;
        let location = |world: &'a LedgerEntry| world.ranks.get(number).map(|it| &it.location);
        for world in earlier.iter().rev() {
            let Some(old) = location(world) else { continue };
            match self.find(old.worker.as_str(), world.generation) {
                Finding::Stored(stored) => return Some(stored),
                Finding::Nothing { has_run: true } => return None,
                // This world never started, so it has not reported the losses before it.
                Finding::Nothing { has_run: false } if world.generation == since => {
                    since.0 = since.0.saturating_sub(1);
                }
                Finding::Nothing { has_run: false } => {}
                Finding::Missing(reason) => {
                    let has_stayed = location(current).is_some_and(|it| {
                        it.worker == old.worker && it.incarnation == old.incarnation
                    });
                    if !has_stayed && world.generation >= since {
                        problem.get_or_insert_with(|| format!("on {}, {reason}", old.worker));
                    }
                }
            }
        }
        None
    }

    fn find(&self, worker: &str, generation: Generation) -> Finding<'a> {
        let entries = self.entries.get(worker).map_or(&[][..], Vec::as_slice);
        // A new machine may have had the worker's name later.
        let has_run = |it: &&Entry<'_>| last_world(it.stored) >= Some(generation);
        let Some(entry) = entries.iter().find(has_run).or(entries.last()) else {
            return Finding::Missing(NOT_STORED);
        };
        let stored = entry.stored;
        let has_run = has_run(&entry);
        if !stored.problem.is_empty() {
            Finding::Missing(&stored.problem)
        } else if !stored.skipped.is_empty() {
            Finding::Missing("the worker has --max-stored-outputs 0")
        } else if stored.is_in_program_folder() {
            Finding::Nothing { has_run: true }
        } else if !has_run && stored.generation() >= Some(generation) {
            Finding::Nothing { has_run }
        } else if !has_run {
            Finding::Missing(NOT_STORED)
        } else if stored.superseded.is_some() || !entry.is_reachable {
            Finding::Missing("no machine that keeps their archive is online")
        } else if stored.file.is_some() {
            Finding::Stored(stored)
        } else {
            Finding::Nothing { has_run }
        }
    }
}

const NOT_STORED: &str = "they were not stored, for example because the worker was lost";

fn last_world(stored: &StoredOutputs) -> Option<Generation> {
    stored.last_world.or_else(|| stored.generation())
}

fn holder(world: &LedgerEntry, number: usize) -> Option<&WorkerName> {
    world.ranks.get(number).map(|rank| &rank.location.worker)
}

fn numbers_of(world: &LedgerEntry, worker: &str) -> Vec<usize> {
    let ranks = world.ranks.iter().enumerate();
    let own = ranks.filter(|(_, rank)| rank.location.worker.as_str() == worker);
    own.map(|(number, _)| number).collect()
}
