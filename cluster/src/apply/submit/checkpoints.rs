//! Decides which checkpoints a submitted job starts from, and when it gives them up.

use crate::ids::{Generation, JobId, Step, StorageIds};
use crate::job::JobSpec;
use crate::state::{EarlierFolders, FoundCheckpoints, Job, Manifest, Provenance};

/// The number of replaced checkpoints that one failed fresh start passes on to the next. The files
/// of an older one stay until the job is deleted, if no rank has deleted them in time.
const MAX_PENDING_REMOVALS: usize = 16;

/// Checkpoints that replace those in an existing job's record.
pub(super) enum Import {
    /// The job's own newer checkpoints, whose commits the log has lost.
    Lost(FoundCheckpoints),
    /// The checkpoints that a fresh start has set aside.
    SetAside(FoundCheckpoints),
    /// The checkpoints of another job, for a job that has none.
    Found(FoundCheckpoints),
}

impl Job {
    /// Returns the checkpoints to import when this job, which has no processes, is submitted with
    /// `spec`. `found` are those in its checkpoint location.
    pub(super) fn checkpoints_to_import(
        &self,
        spec: &JobSpec,
        mut found: Option<FoundCheckpoints>,
    ) -> Option<Import> {
        // The entries of earlier builds have no provenance, and never had this effect.
        let is_lost = |found: &mut FoundCheckpoints| {
            found.provenance.stamp_ms > 0 && self.is_behind(found) && found.is_resumable_by(spec)
        };
        if let Some(lost) = found.take_if(is_lost) {
            return Some(Import::Lost(lost));
        }
        // A job that was rewound or forked to its start has no checkpoint on purpose.
        let found = found.filter(|_| self.branches.is_empty());
        let matches =
            |found: &FoundCheckpoints| self.manifests.is_empty() && found.matches_identity(spec);
        let set_aside = self.previous_checkpoints.clone().filter(matches);
        (set_aside.map(Import::SetAside)).or_else(|| found.filter(matches).map(Import::Found))
    }

    /// Replaces the checkpoints of a job that has just been queued.
    pub(super) fn import(&mut self, import: Import) {
        match import {
            Import::Lost(found) => {
                self.adopt_checkpoints(found);
                self.history = self.history.next();
            }
            Import::SetAside(found) => {
                if let Some(own) = found.manifests.last().filter(|it| !it.is_imported()) {
                    self.return_to_folder(&own.folder);
                }
                self.import_checkpoints(found, Step(0));
            }
            Import::Found(found) => self.import_checkpoints(found, Step(0)),
        }
        self.previous_checkpoints = None;
    }

    /// Removes the checkpoints of a fresh start that has failed or was stopped before it had a
    /// periodic one. Another fresh start replaces these, and not the ones that are set aside.
    ///
    /// The result begins with the checkpoints that this start has replaced itself, because it may
    /// have ended before a rank could delete their files.
    pub(super) fn take_checkpoints_of_short_start(&mut self) -> Vec<Manifest> {
        if self.previous_checkpoints.is_none() {
            return Vec::new();
        }
        let mut checkpoints = std::mem::take(&mut self.replaced_checkpoints);
        let num_excess = checkpoints.len().saturating_sub(MAX_PENDING_REMOVALS);
        checkpoints.drain(..num_excess);
        checkpoints.append(&mut self.manifests);
        checkpoints
    }

    /// Restarts the job from scratch for `owner`, in new folders if the submission has an id.
    pub(super) fn start_over(&mut self, owner: &str, new_id: Option<JobId>) {
        self.remember_folders();
        self.set_checkpoints_aside();
        let Some(new) = new_id.map(StorageIds::from) else {
            return;
        };
        if self.outputs.is_enabled {
            self.outputs.discarded_generation = self.generation;
        }
        match &mut self.ids {
            Some(ids) if self.spec.owner == owner => ids.folder = new.folder,
            // Another user's job shares only the name. It neither resumes from the checkpoints of
            // this one, nor retires them.
            _ => {
                self.ids = Some(new);
                if self.spec.owner != owner {
                    self.outputs.stored.clear();
                    self.outputs.generation = self.generation;
                }
                self.earlier_folders = EarlierFolders {
                    first_history: self.history.next(),
                    ..EarlierFolders::default()
                };
                self.previous_checkpoints
                    .take_if(|_| self.spec.owner != owner);
            }
        }
    }

    /// Drops the checkpoints from before a fresh start.
    pub(in crate::apply) fn retire_previous_checkpoints(&mut self) {
        if let Some(previous) = self.previous_checkpoints.take() {
            let own = previous.manifests.into_iter();
            let own = own.filter(|manifest| !manifest.is_imported());
            self.replaced_checkpoints.extend(own);
        }
    }

    /// Drops the checkpoints beyond `checkpoint.keep`, after a new one was committed.
    pub(in crate::apply) fn drop_excess_checkpoints(&mut self) {
        self.is_restored = false;
        let steps: Vec<_> = self.manifests.iter().map(|it| it.step).collect();
        let kept = self.spec.checkpoint.kept_steps(&steps);
        let is_start = |manifest: &Manifest| {
            let mut records = self.branches.iter();
            records.any(|it| it.branch.from_step == manifest.step && it.history > manifest.history)
        };
        self.manifests
            .retain(|it| kept.contains(&it.step) || is_start(it));
    }

    /// Sets the job's checkpoints aside until it completes or commits a periodic one.
    pub(super) fn set_checkpoints_aside(&mut self) {
        self.previous_settings = None;
        if self.manifests.is_empty() {
            return;
        }
        self.record_identity_in_checkpoints();
        self.previous_checkpoints = Some(FoundCheckpoints {
            settings: self.settings_with_source(),
            manifests: std::mem::take(&mut self.manifests),
            provenance: Provenance::default(),
        });
    }

    /// Makes the job resume from checkpoints that are not recorded in its replicated state. They
    /// continue the job's own steps up to `from_step`.
    pub(in crate::apply) fn import_checkpoints(
        &mut self,
        found: FoundCheckpoints,
        from_step: Step,
    ) {
        self.spec = self.spec.clone().continuing(&found.settings);
        self.record_imported_steps(&found, from_step);
        let FoundCheckpoints {
            settings,
            mut manifests,
            provenance,
        } = found;
        self.imported_stamp_ms = self.imported_stamp_ms.max(provenance.stamp_ms);
        manifests.sort_by_key(|manifest| manifest.step);
        manifests.dedup_by_key(|manifest| manifest.step);
        for manifest in &mut manifests {
            manifest.history = Manifest::IMPORTED;
            manifest.generation = Generation(0);
        }
        self.manifests = manifests;
        self.drop_excess_checkpoints();
        if !settings.changed(self.spec.table()).is_empty() {
            self.previous_settings = Some(settings);
        }
    }
}

impl FoundCheckpoints {
    /// Returns whether a job can resume from these checkpoints, possibly with different settings.
    #[must_use]
    pub fn is_resumable_by(&self, spec: &JobSpec) -> bool {
        let spec = spec.clone().continuing(&self.settings);
        self.settings.can_resume_with(spec.table())
    }

    /// Returns whether running `spec` from the start would reproduce these checkpoints bit for bit.
    fn matches_identity(&self, spec: &JobSpec) -> bool {
        let spec = spec.clone().continuing(&self.settings);
        let newest = self.manifests.last();
        newest.is_some_and(|newest| newest.identity == spec.work.identity)
    }
}
