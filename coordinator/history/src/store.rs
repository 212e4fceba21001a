//! The metrics store, which keeps curves (metric time series) in a sled database. All data of one
//! job or worker is read and written together.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_proto::v1::{CurvesReply, CurvesRequest, MachineUse, Mark};
use prost::Message as _;

use crate::chunks::{self, Chunks, Key};
use crate::curve::Curve;
use crate::curve_set::{CurveSet, Metadata};
use crate::error::Error;
use crate::machine_samples::{SAMPLE_INTERVAL_S, Sample};
use crate::{job_events, machine_samples};

/// Job curves are deleted when the store grows beyond this size.
const MAX_STORE_BYTES: u64 = 4 << 30;

/// The size of the in-memory cache.
const CACHE_BYTES: u64 = 32 << 20;

/// The interval between syncs. Data lost in a crash is rebuilt.
const SYNC_INTERVAL_MS: u64 = 10_000;

/// The number of samples per machine that are buffered in memory and written as one batch.
const MAX_BUFFERED_SAMPLES: usize = 30;

/// The first byte of job keys and worker keys, respectively.
const JOB_TAG: u8 = b'j';
const WORKER_TAG: u8 = b'w';

/// Waits briefly for the lock of a store that was just dropped, which sled's threads release later.
fn wait_until_unlocked(folder: &Path) {
    const NUM_ATTEMPTS: u32 = 500;
    let Ok(file) = std::fs::File::open(folder.join("db")) else {
        return;
    };
    for _ in 0..NUM_ATTEMPTS {
        if !matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            // A child that is being started may share the descriptor, so closing it is not enough.
            let _ = file.unlock();
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

/// Whether an IO error indicates a corrupt file.
fn is_corruption(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    matches!(error.kind(), InvalidData | InvalidInput | UnexpectedEof)
}

/// The key prefix of a job or worker, derived from its name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyPrefix(Vec<u8>);

impl KeyPrefix {
    fn new(kind: u8, name: &str) -> Self {
        let name = name.bytes().filter(|byte| *byte != 0);
        Self([kind].into_iter().chain(name).chain([0]).collect())
    }

    fn job(name: &str) -> Self {
        Self::new(JOB_TAG, name)
    }

    fn worker(name: &str) -> Self {
        Self::new(WORKER_TAG, name)
    }

    fn metadata(&self) -> Vec<u8> {
        [&*self.0, b"f"].concat()
    }

    fn chunk(&self, key: Key) -> Vec<u8> {
        let [low, high] = key.curve.to_le_bytes();
        let mut bytes = [&*self.0, &[b'c', low, key.level], &key.number.to_be_bytes()].concat();
        // The stored keys of the first 256 curves have no such byte.
        bytes.extend((high > 0).then_some(high));
        bytes
    }

    fn marks(&self) -> Vec<u8> {
        [&*self.0, b"m"].concat()
    }

    fn mark(&self, number: u64) -> Vec<u8> {
        [self.marks(), number.to_be_bytes().to_vec()].concat()
    }
}

/// The metrics store, which holds the curves of all jobs and machines.
#[derive(Debug)]
pub struct MetricsStore {
    db: sled::Db,
    /// Striped locks. Each job or worker name hashes to one lock, which guards the data for that
    /// name.
    locks: [Mutex<()>; 32],
    buffered: Mutex<BTreeMap<String, Vec<Sample>>>,
}

impl Drop for MetricsStore {
    fn drop(&mut self) {
        let buffered = std::mem::take(&mut *lock(&self.buffered));
        for (worker, samples) in buffered {
            // Ignore errors: another coordinator may have the samples that are lost here.
            let _ = self.add(&KeyPrefix::worker(&worker), &samples);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MetricsStore {
    /// Opens the store in `folder`, or recreates it empty if it is corrupt. This can take as long
    /// as reading the whole store.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be accessed.
    pub fn open(folder: &Path) -> Result<Self, Error> {
        wait_until_unlocked(folder);
        let open = || {
            let config = sled::Config::new().path(folder);
            let config = config.cache_capacity(CACHE_BYTES);
            config.flush_every_ms(Some(SYNC_INTERVAL_MS)).open()
        };
        // sled panics on some kinds of corruption.
        let opened = std::panic::catch_unwind(open);
        let db = match opened {
            Ok(Ok(db)) => db,
            Ok(Err(sled::Error::Io(error))) if !is_corruption(&error) => {
                return Err(Error::Store(error.to_string()));
            }
            _ => {
                tracing::warn!("the metrics store is corrupt and will be recreated");
                let removed = std::fs::remove_dir_all(folder);
                removed.map_err(|error| Error::Store(error.to_string()))?;
                open()?
            }
        };
        let store = Self {
            db,
            locks: Default::default(),
            buffered: Mutex::default(),
        };
        store.trim()?;
        Ok(store)
    }

    /// Whether a write has failed. The store then refuses all writes until it is opened again.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.db.context.global_error().is_err()
    }

    /// Deletes the curves of all jobs if the store has grown too large. They are rebuilt on demand.
    ///
    /// # Errors
    /// Returns an error if the store cannot be written.
    pub fn trim(&self) -> Result<(), Error> {
        if self.db.size_on_disk()? <= MAX_STORE_BYTES {
            return Ok(());
        }
        for key in self.db.scan_prefix([JOB_TAG]).keys() {
            self.db.remove(key?)?;
        }
        Ok(())
    }

    /// Deletes the curves of the jobs that `is_removed` selects.
    ///
    /// # Errors
    /// Returns an error if the store cannot be written.
    pub fn delete_jobs(&self, is_removed: impl Fn(&str) -> bool) -> Result<(), Error> {
        let mut from = vec![JOB_TAG];
        while let Some((key, _)) = self.db.get_gt(&from)?
            && let Some((&JOB_TAG, rest)) = key.split_first()
        {
            let job = rest.split(|byte| *byte == 0).next().unwrap_or_default();
            // Skip the job's other keys, in which a 0 follows its name.
            from = [&[JOB_TAG][..], job, &[1][..]].concat().max(key.to_vec());
            if let Ok(job) = std::str::from_utf8(job)
                && is_removed(job)
            {
                let name = KeyPrefix::job(job);
                let _guard = self.lock(&name);
                self.delete(&name)?;
            }
        }
        Ok(())
    }

    /// Adds a job's new events to its curves. `events` is the path of its event log, of which the
    /// first `end` bytes are valid.
    ///
    /// # Errors
    /// Returns an error if the event log or the store cannot be read.
    pub fn ingest(&self, job: &str, events: &Path, end: u64) -> Result<(), Error> {
        let name = KeyPrefix::job(job);
        self.rebuilding(&name, || self.catch_up(&name, events, end))
    }

    /// Like [`Self::ingest`], and returns the requested curves.
    ///
    /// # Errors
    /// Returns an error if the event log or the store cannot be read.
    pub fn job(
        &self,
        job: &str,
        events: &Path,
        end: u64,
        request: &CurvesRequest,
    ) -> Result<CurvesReply, Error> {
        let name = KeyPrefix::job(job);
        self.rebuilding(&name, || {
            self.catch_up(&name, events, end)?;
            let _guard = self.lock(&name);
            self.read(&name, request, 1)
        })
    }

    fn catch_up(&self, name: &KeyPrefix, events: &Path, end: u64) -> Result<(), Error> {
        // Release the lock between batches of a long log, so that other requests can proceed.
        loop {
            let _guard = self.lock(name);
            let metadata = self.metadata(name)?;
            if metadata.is_outdated() && end > 0 {
                self.delete(name)?;
            } else if metadata.position >= end
                || !self.update(name, |curve_set| job_events::ingest(curve_set, events, end))?
            {
                return Ok(());
            }
        }
    }

    /// Runs `operation`, and runs it again on empty curves if those under `name` are corrupt.
    fn rebuilding<T>(
        &self,
        name: &KeyPrefix,
        operation: impl Fn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        match operation() {
            Err(Error::Corrupt) => {
                tracing::warn!("part of the metrics store is corrupt and will be rebuilt");
                self.delete(name)?;
                operation()
            }
            other => other,
        }
    }

    /// Returns the requested curves of a worker's machine.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn worker(&self, worker: &str, request: &CurvesRequest) -> Result<CurvesReply, Error> {
        let name = KeyPrefix::worker(worker);
        let _guard = self.lock(&name);
        self.flush_buffered(&name, worker)?;
        self.rebuilding(&name, || self.read(&name, request, SAMPLE_INTERVAL_S))
    }

    /// Returns the time of the latest known sample of a worker's machine, in seconds since the Unix
    /// epoch, or 0 if there are no samples.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read.
    pub fn last_sample_time(&self, worker: &str) -> Result<u64, Error> {
        let buffered = lock(&self.buffered);
        let buffered = buffered
            .get(worker)
            .and_then(|pending| pending.last().map(|last| last.0));
        let last = match buffered {
            Some(last) => Some(last),
            None => match self.metadata(&KeyPrefix::worker(worker)) {
                Ok(metadata) => metadata.curves.iter().filter_map(Curve::last).max(),
                // The corrupt data is reset when the next samples are stored.
                Err(Error::Corrupt) => None,
                Err(error) => return Err(error),
            },
        };
        Ok(last.unwrap_or_default() * SAMPLE_INTERVAL_S)
    }

    /// Records machine usage samples. Each has a worker name and a time in seconds since the Unix
    /// epoch.
    ///
    /// # Errors
    /// Returns an error if the store cannot be written.
    pub fn record_samples(&self, samples: Vec<(String, u64, MachineUse)>) -> Result<(), Error> {
        let mut full_buffers = Vec::new();
        let mut buffered = lock(&self.buffered);
        for (worker, time, sample) in samples {
            let pending = buffered.entry(worker.clone()).or_default();
            let position = time / SAMPLE_INTERVAL_S;
            if pending.last().is_none_or(|last| last.0 != position) {
                pending.push((position, sample));
            }
            if pending.len() >= MAX_BUFFERED_SAMPLES {
                full_buffers.push(worker);
            }
        }
        drop(buffered);
        full_buffers.iter().try_for_each(|worker| {
            let name = KeyPrefix::worker(worker);
            let _guard = self.lock(&name);
            self.flush_buffered(&name, worker)
        })
    }

    /// Backfills a worker's curves with data from another coordinator.
    ///
    /// # Errors
    /// Returns an error if the store cannot be written.
    pub fn backfill(&self, worker: &str, curves: &CurvesReply) -> Result<(), Error> {
        let name = KeyPrefix::worker(worker);
        let _guard = self.lock(&name);
        self.flush_buffered(&name, worker)?;
        self.update(&name, |curve_set| {
            for curve in &curves.curves {
                for (position, mean) in curve.at.iter().zip(&curve.mean) {
                    curve_set.append(
                        &curve.name,
                        position / SAMPLE_INTERVAL_S,
                        f64::from(*mean),
                    )?;
                }
            }
            Ok(())
        })
    }

    /// Stores a worker's buffered samples. The caller must hold the lock for `name`, so that
    /// samples are added in order.
    fn flush_buffered(&self, name: &KeyPrefix, worker: &str) -> Result<(), Error> {
        let buffered = lock(&self.buffered).remove(worker).unwrap_or_default();
        if buffered.is_empty() {
            Ok(())
        } else {
            self.add(name, &buffered)
        }
    }

    fn add(&self, name: &KeyPrefix, samples: &[Sample]) -> Result<(), Error> {
        self.rebuilding(name, || {
            self.update(name, |curve_set| {
                samples
                    .iter()
                    .try_for_each(|sample| machine_samples::add(curve_set, sample))
            })
        })
    }

    fn lock(&self, name: &KeyPrefix) -> MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        name.0.hash(&mut hasher);
        // Jobs and machines use separate locks, so that a long event log never blocks machine
        // samples.
        let (jobs, machines) = self.locks.split_at(self.locks.len() / 2);
        let locks = if name.0.first() == Some(&JOB_TAG) {
            jobs
        } else {
            machines
        };
        let index = hasher.finish() % locks.len() as u64;
        lock(&locks[usize::try_from(index).unwrap_or_default()])
    }

    fn metadata(&self, name: &KeyPrefix) -> Result<Metadata, Error> {
        let metadata = self.db.get(name.metadata())?;
        metadata.map_or_else(
            || Ok(Metadata::default()),
            |bytes| serde_json::from_slice(&bytes).map_err(|_| Error::Corrupt),
        )
    }

    fn curve_set<'a>(&'a self, name: &'a KeyPrefix) -> Result<CurveSet<'a>, Error> {
        let chunks = Chunks::new(|key| {
            let bytes = self.db.get(name.chunk(key))?;
            let points = bytes.map(|bytes| chunks::decode(&bytes).ok_or(Error::Corrupt));
            Ok(points.transpose()?.unwrap_or_default())
        });
        Ok(CurveSet::new(self.metadata(name)?, chunks))
    }

    /// Atomically updates the data stored under `name`.
    fn update<T>(
        &self,
        name: &KeyPrefix,
        update: impl FnOnce(&mut CurveSet<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut curve_set = self.curve_set(name)?;
        let result = update(&mut curve_set)?;
        let mut batch = sled::Batch::default();
        for (key, points) in curve_set.chunks.into_changes() {
            match points.as_slice() {
                [] => batch.remove(name.chunk(key)),
                points => batch.insert(name.chunk(key), chunks::encode(points)),
            }
        }
        for (number, mark) in curve_set.marks {
            match mark {
                None => batch.remove(name.mark(number)),
                Some(mark) => batch.insert(name.mark(number), mark.encode_to_vec()),
            }
        }
        let metadata = serde_json::to_vec(&curve_set.metadata)
            .map_err(|error| Error::Store(error.to_string()))?;
        batch.insert(name.metadata(), metadata);
        self.db.apply_batch(batch)?;
        Ok(result)
    }

    fn read(
        &self,
        name: &KeyPrefix,
        request: &CurvesRequest,
        unit: u64,
    ) -> Result<CurvesReply, Error> {
        let mut reply = self.curve_set(name)?.read(request, unit)?;
        let first_new_mark = request.known.as_ref().map_or(0, |known| known.num_marks);
        for entry in self
            .db
            .range(name.mark(first_new_mark)..name.mark(u64::MAX))
        {
            let mark = Mark::decode(&*entry?.1).map_err(|_| Error::Corrupt)?;
            reply.marks.push(mark);
        }
        Ok(reply)
    }

    fn delete(&self, name: &KeyPrefix) -> Result<(), Error> {
        for key in self.db.scan_prefix(&name.0).keys() {
            self.db.remove(key?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
