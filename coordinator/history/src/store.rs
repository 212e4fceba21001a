//! The store: what belongs to one job or worker is read and written together.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_proto::v1::{CurvesReply, CurvesRequest, MachineUse, Mark};
use prost::Message as _;

use crate::chunks::{self, Chunks, Key};
use crate::curve::Curve;
use crate::error::Error;
use crate::of_machine::{SECONDS_A_SAMPLE, Sample};
use crate::owner::{Facts, Owner};
use crate::{of_job, of_machine};

/// Beyond this size the curves of jobs are forgotten.
const MAX_BYTES: u64 = 4 << 30;

/// What the store keeps in memory.
const CACHE_BYTES: u64 = 32 << 20;

/// Between two syncs; what a crash takes is made again.
const SYNC_EVERY_MS: u64 = 10_000;

/// The samples of a machine that wait in memory, to be written together.
const MAX_WAITING: usize = 30;

/// The first byte of the keys of jobs, and of workers.
const JOB: u8 = b'j';
const WORKER: u8 = b'w';

/// Whether an error of the system says that a file is not what it was.
fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    matches!(error.kind(), InvalidData | InvalidInput | UnexpectedEof)
}

/// A job's or a worker's name as the beginning of its keys.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name(Vec<u8>);

impl Name {
    fn new(kind: u8, name: &str) -> Self {
        let name = name.bytes().filter(|byte| *byte != 0);
        Self([kind].into_iter().chain(name).chain([0]).collect())
    }

    fn job(name: &str) -> Self {
        Self::new(JOB, name)
    }

    fn worker(name: &str) -> Self {
        Self::new(WORKER, name)
    }

    fn facts(&self) -> Vec<u8> {
        [&*self.0, b"f"].concat()
    }

    fn chunk(&self, key: Key) -> Vec<u8> {
        let of_curve = [b'c', key.curve, key.level];
        [&*self.0, &of_curve, &key.number.to_be_bytes()].concat()
    }

    fn marks(&self) -> Vec<u8> {
        [&*self.0, b"m"].concat()
    }

    fn mark(&self, number: u64) -> Vec<u8> {
        [self.marks(), number.to_be_bytes().to_vec()].concat()
    }
}

/// The curves of all jobs and machines.
#[derive(Debug)]
pub struct History {
    db: sled::Db,
    /// Each name has one of these while it is read and written.
    locks: [Mutex<()>; 32],
    waiting: Mutex<BTreeMap<String, Vec<Sample>>>,
}

impl Drop for History {
    fn drop(&mut self) {
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        for (worker, samples) in waiting {
            // What is lost now another coordinator may have.
            let _ = self.add(&Name::worker(&worker), &samples);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl History {
    /// Opens the store in a folder; one that is damaged is begun anew. It may take as long as reading all of it.
    ///
    /// # Errors
    /// When the folder cannot be used.
    pub fn open(folder: &Path) -> Result<Self, Error> {
        let open = || {
            let config = sled::Config::new().path(folder);
            let config = config.cache_capacity(CACHE_BYTES);
            config.flush_every_ms(Some(SYNC_EVERY_MS)).open()
        };
        // Of some damage the library panics.
        let opened = std::panic::catch_unwind(open);
        let db = match opened {
            Ok(Ok(db)) => db,
            Ok(Err(sled::Error::Io(error))) if !is_damage(&error) => {
                return Err(Error::Store(error.to_string()));
            }
            _ => {
                tracing::warn!("the history of jobs and machines is damaged, and begins anew");
                let removed = std::fs::remove_dir_all(folder);
                removed.map_err(|error| Error::Store(error.to_string()))?;
                open()?
            }
        };
        let history = Self {
            db,
            locks: Default::default(),
            waiting: Mutex::default(),
        };
        history.trim()?;
        Ok(history)
    }

    /// Forgets the curves of all jobs where the store has become too large: they are made again when somebody asks.
    ///
    /// # Errors
    /// When the store cannot be written.
    pub fn trim(&self) -> Result<(), Error> {
        if self.db.size_on_disk()? <= MAX_BYTES {
            return Ok(());
        }
        for key in self.db.scan_prefix([JOB]).keys() {
            self.db.remove(key?)?;
        }
        Ok(())
    }

    /// What a request wants of a job. `events` is the file of its events, of which `end` bytes count.
    ///
    /// # Errors
    /// When the events or the store cannot be read.
    pub fn job(
        &self,
        job: &str,
        events: &Path,
        end: u64,
        request: &CurvesRequest,
    ) -> Result<CurvesReply, Error> {
        let name = Name::job(job);
        let catch_up = || {
            let is_behind = || Ok::<_, Error>(self.facts(&name)?.position < end);
            // Others may ask between two parts of a long file.
            let take = || {
                let _locked = self.lock(&name);
                Ok::<_, Error>(
                    is_behind()? && self.change(&name, |owner| of_job::take(owner, events, end))?,
                )
            };
            while take()? {}
            let _locked = self.lock(&name);
            self.read(&name, request, 1)
        };
        match catch_up() {
            Err(Error::Damaged) => {
                self.forget(&name)?;
                catch_up()
            }
            other => other,
        }
    }

    /// What a request wants of a worker's machine.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn worker(&self, worker: &str, request: &CurvesRequest) -> Result<CurvesReply, Error> {
        let name = Name::worker(worker);
        let _locked = self.lock(&name);
        self.add_waiting(&name, worker)?;
        match self.read(&name, request, SECONDS_A_SAMPLE) {
            Err(Error::Damaged) => {
                self.forget(&name)?;
                self.read(&name, request, SECONDS_A_SAMPLE)
            }
            other => other,
        }
    }

    /// When the last sample of a worker's machine was taken that is known, in seconds since the epoch; 0 where there is none.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn last_of_worker(&self, worker: &str) -> Result<u64, Error> {
        let waiting = lock(&self.waiting);
        let waiting = waiting
            .get(worker)
            .and_then(|known| known.last().map(|last| last.0));
        let last = match waiting {
            Some(last) => Some(last),
            None => match self.facts(&Name::worker(worker)) {
                Ok(facts) => facts.curves.iter().filter_map(Curve::last).max(),
                // It is made again when the next sample comes.
                Err(Error::Damaged) => None,
                Err(error) => return Err(error),
            },
        };
        Ok(last.unwrap_or_default() * SECONDS_A_SAMPLE)
    }

    /// Keeps samples of workers' machines, each with the seconds since the epoch when it was taken.
    ///
    /// # Errors
    /// When the store cannot be written.
    pub fn note(&self, samples: Vec<(String, u64, MachineUse)>) -> Result<(), Error> {
        let mut full = Vec::new();
        let mut waiting = lock(&self.waiting);
        for (worker, time, sample) in samples {
            let known = waiting.entry(worker.clone()).or_default();
            let at = time / SECONDS_A_SAMPLE;
            if known.last().is_none_or(|last| last.0 != at) {
                known.push((at, sample));
            }
            if known.len() >= MAX_WAITING {
                full.push(worker);
            }
        }
        drop(waiting);
        full.iter().try_for_each(|worker| {
            let name = Name::worker(worker);
            let _locked = self.lock(&name);
            self.add_waiting(&name, worker)
        })
    }

    /// Adds what another coordinator has of a worker's machine.
    ///
    /// # Errors
    /// When the store cannot be written.
    pub fn fill(&self, worker: &str, curves: &CurvesReply) -> Result<(), Error> {
        let name = Name::worker(worker);
        let _locked = self.lock(&name);
        self.add_waiting(&name, worker)?;
        self.change(&name, |owner| {
            for curve in &curves.curves {
                for (at, mean) in curve.at.iter().zip(&curve.mean) {
                    owner.put(&curve.name, at / SECONDS_A_SAMPLE, f64::from(*mean))?;
                }
            }
            Ok(())
        })
    }

    /// Adds the samples that wait in memory; the name is locked, so that they are added in their order.
    fn add_waiting(&self, name: &Name, worker: &str) -> Result<(), Error> {
        let waiting = lock(&self.waiting).remove(worker).unwrap_or_default();
        match waiting.is_empty() {
            true => Ok(()),
            false => self.add(name, &waiting),
        }
    }

    fn add(&self, name: &Name, samples: &[Sample]) -> Result<(), Error> {
        let add = || {
            self.change(name, |owner| {
                samples
                    .iter()
                    .try_for_each(|sample| of_machine::add(owner, sample))
            })
        };
        match add() {
            Err(Error::Damaged) => {
                self.forget(name)?;
                add()
            }
            other => other,
        }
    }

    fn lock(&self, name: &Name) -> MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        name.0.hash(&mut hasher);
        // Long files of jobs hold up no machines.
        let (jobs, machines) = self.locks.split_at(self.locks.len() / 2);
        let locks = if name.0.first() == Some(&JOB) {
            jobs
        } else {
            machines
        };
        let place = hasher.finish() % locks.len() as u64;
        lock(&locks[usize::try_from(place).unwrap_or_default()])
    }

    fn facts(&self, name: &Name) -> Result<Facts, Error> {
        let facts = self.db.get(name.facts())?;
        facts.map_or_else(
            || Ok(Facts::default()),
            |bytes| serde_json::from_slice(&bytes).map_err(|_| Error::Damaged),
        )
    }

    fn owner<'a>(&'a self, name: &'a Name) -> Result<Owner<'a>, Error> {
        let chunks = Chunks::new(|key| {
            let bytes = self.db.get(name.chunk(key))?;
            let points = bytes.map(|bytes| chunks::decode(&bytes).ok_or(Error::Damaged));
            Ok(points.transpose()?.unwrap_or_default())
        });
        Ok(Owner {
            facts: self.facts(name)?,
            chunks,
            marks: BTreeMap::new(),
        })
    }

    /// Changes what is kept under a name, all or nothing.
    fn change<T>(
        &self,
        name: &Name,
        change: impl FnOnce(&mut Owner<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut owner = self.owner(name)?;
        let changed = change(&mut owner)?;
        let mut batch = sled::Batch::default();
        for (key, points) in owner.chunks.into_changes() {
            match points.as_slice() {
                [] => batch.remove(name.chunk(key)),
                points => batch.insert(name.chunk(key), chunks::encode(points)),
            }
        }
        for (number, mark) in owner.marks {
            match mark {
                None => batch.remove(name.mark(number)),
                Some(mark) => batch.insert(name.mark(number), mark.encode_to_vec()),
            }
        }
        let facts =
            serde_json::to_vec(&owner.facts).map_err(|error| Error::Store(error.to_string()))?;
        batch.insert(name.facts(), facts);
        self.db.apply_batch(batch)?;
        Ok(changed)
    }

    fn read(&self, name: &Name, request: &CurvesRequest, unit: u64) -> Result<CurvesReply, Error> {
        let mut reply = self.owner(name)?.read(request, unit)?;
        let had = request.known.as_ref().map_or(0, |known| known.num_marks);
        for entry in self.db.range(name.mark(had)..name.mark(u64::MAX)) {
            let mark = Mark::decode(&*entry?.1).map_err(|_| Error::Damaged)?;
            reply.marks.push(mark);
        }
        Ok(reply)
    }

    fn forget(&self, name: &Name) -> Result<(), Error> {
        tracing::warn!("a damaged part of the history is made again");
        for key in self.db.scan_prefix(&name.0).keys() {
            self.db.remove(key?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
