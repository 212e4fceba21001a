//! What the leader saw of the newest world of each job: which ranks run, listen, wrote which
//! checkpoint files, and are done. It is not replicated: a new leader learns it again from the
//! workers' hellos.

use std::collections::BTreeMap;

use muster_cluster::ids::{Generation, History, ProcessId, RankId, Step};
use muster_cluster::plan::{Closed, ObservedWorld, Standby};
use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};
use muster_cluster::state::{FileRef, Job, Manifest, ProgramFailure, World};
use muster_cluster::tree::Run;
use muster_proto::convert::{self, BadMessage};
use muster_proto::v1;

use crate::paces::Paces;
use crate::stall::Said;

/// Two failures on one machine with at least so many steps between them are taken to be unrelated.
const MANY_STEPS: u64 = 100;

/// What the leader saw of one world.
#[derive(Clone, Debug, Default)]
pub struct WorldWatch {
    /// The part that the planner needs.
    pub watch: ObservedWorld,
    /// The operating system's number of each process.
    pub pids: BTreeMap<ProcessId, u32>,
    /// Where each process listens: for its peers of this world and of later ones, and for processes
    /// that follow it.
    pub addresses: BTreeMap<ProcessId, v1::Ready>,
    /// How far each process is that waits to enter a world, as it last reported.
    pub following: BTreeMap<ProcessId, v1::Following>,
    /// The files that are durable of checkpoints that are not complete yet, by step.
    pub parts: BTreeMap<Step, Vec<v1::CheckpointPart>>,
    /// The last report of each rank that has finished the job.
    pub done: BTreeMap<ProcessId, v1::Done>,
    /// Why the job cannot go on anywhere, as a rank says; `None` while it can.
    pub failed: Option<String>,
    /// The program failure that `failed` describes, if any.
    pub failed_program: Option<ProgramFailure>,
    /// The checkpoint that the world should have started from, and what is wrong with it.
    pub damaged: Option<(History, Step, String)>,
    /// How fast its ranks are.
    pub paces: Paces,
    /// What its ranks do for long.
    pub busy: Said,
    /// Which of its ranks computes what, where the model is divided.
    pub arrangement: Option<v1::Arrangement>,
    /// The machines, by host, on which a process ended for a cause that lies with the machine, but
    /// after its world had made steps, so that it may have been chance: in which world, and at
    /// which step.
    pub possibly_unable: BTreeMap<String, (Generation, Step)>,
}

impl WorldWatch {
    /// A watch on a world of which nothing was seen yet.
    #[must_use]
    pub fn new(generation: Generation) -> Self {
        Self {
            watch: ObservedWorld {
                generation,
                ..ObservedWorld::default()
            },
            ..Self::default()
        }
    }

    /// The watch on the next world. Where that heals this one, its processes go on, and so does
    /// what was seen of them and of the checkpoints that they write.
    #[must_use]
    pub fn follow(mut self, last: Option<&World>, world: &World, now_ms: u64) -> Self {
        self.following.retain(|process, _| !world.has(*process));
        let watch = self.watch.follow(last, world, now_ms);
        if world.finish.is_none() {
            return Self {
                watch,
                possibly_unable: self.possibly_unable,
                ..Self::default()
            };
        }
        Self {
            watch,
            pids: self.pids,
            addresses: self.addresses,
            following: self.following,
            parts: self.parts,
            failed: self.failed,
            failed_program: self.failed_program,
            paces: self.paces.follow(world),
            possibly_unable: self.possibly_unable,
            ..Self::default()
        }
    }

    /// A process ended, or cannot begin, for a cause that the next process on its machine would
    /// meet again. If its world had made steps, the end may have been chance, and so may another
    /// one long after it. It was no chance where it `repeats` the end of the process before it, and
    /// neither had part in a step.
    pub fn cannot_run_on(&mut self, host: &str, why: String, repeats: bool) {
        let generation = self.watch.generation;
        let step = self.watch.applied.unwrap_or_default();
        let known = self.possibly_unable.get(host);
        let may_be_chance = known.is_none_or(|(world, before)| {
            let is_far = step.0 >= before.0.saturating_add(MANY_STEPS);
            !repeats && (*world == generation || is_far)
        });
        if self.watch.progressed && may_be_chance {
            self.possibly_unable
                .insert(host.to_owned(), (generation, step));
        } else {
            self.watch.unable.insert(host.to_owned(), why);
        }
    }

    /// A worker was restarted on this machine: a person may have mended what was wrong there.
    pub fn may_run_on(&mut self, host: &str) {
        self.watch.unable.remove(host);
        self.possibly_unable.remove(host);
    }

    /// Whether any rank of the world has the job's state, or may have it.
    #[must_use]
    pub fn may_have_state(&self, world: &World) -> bool {
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        let mut ranks = ranks.filter(|(rank, _)| !self.watch.gone.contains_key(rank));
        ranks.any(|(rank, _)| {
            let closed = self.watch.closed.get(&rank);
            closed.is_none_or(|closed| closed.step.is_some())
        })
    }

    /// The state of a rank, in the word that people are shown.
    #[must_use]
    pub fn state_of(&self, rank: RankId, process: ProcessId) -> &'static str {
        if self.watch.gone.contains_key(&rank) {
            "gone"
        } else if self.done.contains_key(&process) {
            "done"
        } else if self.watch.closed.contains_key(&rank) {
            "closed"
        } else if self.watch.progressed {
            "running"
        } else if self.addresses.contains_key(&process) {
            "ready"
        } else if self.pids.contains_key(&process) {
            "starting"
        } else {
            "assigned"
        }
    }

    /// The state of a process that waits to enter a world, in the words that people are shown.
    #[must_use]
    pub fn state_of_standby(&self, process: ProcessId) -> &'static str {
        let following = self.following.get(&process);
        match self.watch.standbys.get(&process) {
            Some(Standby::Gone(_)) => "gone",
            Some(Standby::Follows { .. }) => "follows",
            _ if following.is_some_and(|following| following.bytes_total > 0) => "takes the state",
            Some(Standby::Ready) => "ready",
            None if self.pids.contains_key(&process) => "starting",
            None => "assigned",
        }
    }

    /// The addresses of a world's ranks by rank, once all listen; `None` before.
    #[must_use]
    pub fn peers(&self, world: &World) -> Option<v1::Peers> {
        let ranks = world.ranks.iter();
        let ready = ranks.map(|rank| self.addresses.get(&rank.process));
        let addresses: Option<Vec<&str>> = ready
            .map(|ready| ready.map(|ready| ready.address.as_str()))
            .collect();
        addresses.map(convert::peers)
    }

    /// Whether a world of new processes cannot have made a step: one of its ranks runs, but is not
    /// prepared yet, and until all are, no rank is told where the others listen.
    #[must_use]
    pub fn cannot_have_started(&self, world: &World) -> bool {
        let mut processes = world.ranks.iter().map(|rank| rank.process);
        let is_behind = |one| self.pids.contains_key(&one) && !self.addresses.contains_key(&one);
        world.finish.is_none() && processes.any(is_behind)
    }

    /// The processes that one which waits beside a world is to follow: the world's ranks, and of
    /// the others that wait those with a lower number, since the ones with a higher number call it
    /// themselves. `None` until all ranks listen.
    #[must_use]
    pub fn to_follow(&self, process: ProcessId, job: &Job, world: &World) -> Option<v1::Follow> {
        let feed = |process: &ProcessId| {
            let ready = self.addresses.get(process)?;
            Some(v1::Feed {
                process: process.0,
                address: ready.feed.clone(),
            })
        };
        let ranks = world.ranks.iter().map(|rank| feed(&rank.process));
        let others = job.standbys.keys().filter(|other| **other < process);
        Some(v1::Follow {
            ranks: ranks.collect::<Option<_>>()?,
            others: others.filter_map(feed).collect(),
        })
    }

    /// A process reports that it is prepared, and where it listens.
    pub fn listens(&mut self, process: ProcessId, ready: v1::Ready, is_standby: bool) {
        self.addresses.insert(process, ready);
        if is_standby {
            let standbys = &mut self.watch.standbys;
            standbys.entry(process).or_insert(Standby::Ready);
        }
    }

    /// A process that waits to enter a world reports how far it is.
    pub fn follows(&mut self, process: ProcessId, following: v1::Following) {
        let seen = match following.step {
            None => Standby::Ready,
            Some(_) => Standby::Follows {
                reached: following.reached.iter().copied().map(ProcessId).collect(),
            },
        };
        let known = self.watch.standbys.get(&process);
        if !matches!(known, Some(Standby::Gone(_))) {
            self.watch.standbys.insert(process, seen);
            self.following.insert(process, following);
        }
    }

    /// A rank reports that it has closed the world, and what it holds of the job's state.
    ///
    /// # Errors
    /// Where the report makes no sense; then nothing has changed.
    pub fn closes(
        &mut self,
        rank: RankId,
        closed: v1::Closed,
        now_ms: u64,
    ) -> Result<(), BadMessage> {
        let holdings = closed.holdings.unwrap_or_default();
        self.watch
            .record_program_exit(rank, closed.program_exit_code);
        let closed = Closed {
            why: format!("rank {rank}: {}", closed.reason),
            paused: closed.paused,
            lost: closed.lost.into_iter().map(RankId).collect(),
            suspects: closed.suspects.into_iter().map(RankId).collect(),
            step: holdings.step.map(Step),
            shards: convert::runs(holdings.shards)?,
            has_reduced: holdings.reduced,
            evaluated: holdings.evaluated,
            kept: convert::runs(holdings.kept)?,
            is_whole: !holdings.partial,
        };
        self.watch.closing_since_ms.get_or_insert(now_ms);
        self.watch.closed.insert(rank, closed);
        Ok(())
    }

    /// A rank reports what the ranks of a divided model have agreed on. Returns whether that is news.
    pub fn arranged(&mut self, arrangement: &v1::Arrangement) -> bool {
        let shards = |field: &v1::Field| {
            Run::new(field.shards_start.min(field.shards_end), field.shards_end)
        };
        self.watch.fewest_ranks = arrangement.fewest_ranks;
        if arrangement.fields.is_empty() {
            return false;
        }
        self.watch.shards = arrangement.fields.iter().map(shards).collect();
        self.arrangement.replace(arrangement.clone()).as_ref() != Some(arrangement)
    }

    /// Forgets a process that is no longer part of the job.
    pub fn forget(&mut self, process: ProcessId) {
        self.watch.standbys.remove(&process);
        self.addresses.remove(&process);
        self.following.remove(&process);
        self.pids.remove(&process);
    }

    /// Takes the report of a durable checkpoint file, which may be a repeated one.
    ///
    /// # Errors
    /// When ranks disagree on the state that they wrote: silent corruption, or a numerics class whose
    /// machines do not compute the same bits.
    pub fn take_part(&mut self, part: v1::CheckpointPart) -> Result<(), String> {
        let step = Step(part.step);
        let parts = self.parts.entry(step).or_default();
        let disagree = |what: &str, one: &str, other: &str| {
            Err(format!(
                "the ranks disagree on the state after step {step}: {what} {one} and {other}"
            ))
        };
        for known in parts.iter() {
            // The hash is empty where a rank copied no parameters.
            let hashes = [&known.arena_hash, &part.arena_hash];
            if hashes.iter().all(|hash| !hash.is_empty()) && hashes[0] != hashes[1] {
                return disagree("arena", hashes[0], hashes[1]);
            }
            if known.trace != part.trace {
                return disagree("trace", &known.trace, &part.trace);
            }
            for (segment, digest) in &part.segment_digests {
                let other = known.segment_digests.get(segment);
                if other.is_some_and(|other| other != digest) {
                    let what = format!("segment {segment} of the optimizer's state,");
                    return disagree(&what, &known.folder, &part.folder);
                }
            }
        }
        // Of two ranks that save the same state, only one may have evaluated it: their files differ, and one is enough.
        if part.file.is_some()
            && parts
                .iter()
                .all(|known| content_of(known) != content_of(&part))
        {
            parts.push(part);
        }
        Ok(())
    }

    /// The manifest of the first checkpoint after step `committed` whose files are all durable.
    /// Files of steps up to `committed` are forgotten.
    pub fn manifest(&mut self, history: History, committed: Option<Step>) -> Option<Manifest> {
        self.parts
            .retain(|step, _| committed.is_none_or(|committed| *step > committed));
        let is_complete = |parts: &Vec<v1::CheckpointPart>| {
            let first = parts.first();
            first.is_some_and(|first| parts.len() >= first.num_files as usize)
        };
        let mut complete = self.parts.values().filter(|parts| is_complete(parts));
        let (parts, optimizer_hash) =
            complete.find_map(|parts| Some((parts, optimizer_hash_of(parts)?)))?;
        let first = parts.first()?;
        let mut arenas = parts.iter().map(|part| &part.arena_hash);
        let arena_hash = arenas.find(|hash| !hash.is_empty())?.clone();
        let mut files: Vec<FileRef> = parts
            .iter()
            .filter_map(|part| part.file.clone())
            .map(Into::into)
            .collect();
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Some(Manifest {
            history,
            generation: self.watch.generation,
            step: Step(first.step),
            folder: first.folder.clone(),
            files,
            arena_hash,
            optimizer_hash,
            trace: first.trace.clone(),
            identity: String::new(),
        })
    }

    /// The peak memory of each rank of a world, by rank; 0 for a rank that did not report it.
    #[must_use]
    pub fn peak_memory_bytes(&self, world: &World) -> Vec<u64> {
        let peak = |process| self.done.get(process).map(|done| done.peak_memory_bytes);
        let ranks = world.ranks.iter();
        ranks
            .map(|rank| peak(&rank.process).unwrap_or_default())
            .collect()
    }

    /// The report on which all `size` ranks of a world agree once they have finished; `None`
    /// before.
    ///
    /// # Errors
    /// When ranks ended in different states.
    pub fn end(&self, size: usize) -> Option<Result<v1::Done, String>> {
        if self.done.len() != size {
            return None;
        }
        let mut all = self.done.iter();
        let (_, first) = all.next()?;
        for (process, done) in all {
            if (
                done.step,
                &done.arena_hash,
                &done.optimizer_hash,
                &done.trace,
            ) != (
                first.step,
                &first.arena_hash,
                &first.optimizer_hash,
                &first.trace,
            ) {
                return Some(Err(format!(
                    "process {process} ended at step {} with arena {}, another one at step {} with {}",
                    done.step, done.arena_hash, first.step, first.arena_hash
                )));
            }
        }
        Some(Ok(first.clone()))
    }
}

/// The name of a part's file without the hash at its end.
fn content_of(part: &v1::CheckpointPart) -> Option<&str> {
    let name = &part.file.as_ref()?.name;
    let hashed = name
        .strip_suffix(".safetensors")
        .and_then(|name| name.rsplit_once('-'));
    Some(hashed.map_or(name, |(content, _)| content))
}

/// The hash of the optimizer's state, from the digests of its segments in the reports of the files;
/// `None` while a digest is missing.
fn optimizer_hash_of(parts: &[v1::CheckpointPart]) -> Option<String> {
    let digest = |segment: u32| {
        let mut parts = parts.iter();
        let digest = parts.find_map(|part| part.segment_digests.get(&segment))?;
        digest.as_slice().try_into().ok()
    };
    let digests: Option<Vec<[u8; 32]>> = (0..NUM_SEGMENTS).map(digest).collect();
    Some(optimizer_hash(&digests?))
}
