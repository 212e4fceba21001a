//! Stores and copies files where `muster_cluster::copies` places them.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_autoscale::Files;
use muster_cluster::command::Command;
use muster_cluster::copies::{self, COORDINATORS, Holder};
use muster_cluster::ids::WorkerName;
use muster_cluster::state::{FileRef, Job, StoredOutputs, WorkerOutputs};
use muster_coordinator_core::DueOutputs;

use super::machines::Machine;
use super::{PlantedBug, World};
use crate::testing;

impl World {
    pub(super) fn store_outputs(&mut self) {
        let none = BTreeSet::new();
        for DueOutputs { job, workers } in self.leader.core.view().due_outputs(&none, &none) {
            let mut records = Vec::new();
            for (worker, generation) in workers {
                let stored = self.store(&job, &worker).unwrap_or_else(|| StoredOutputs {
                    worker: worker.to_string(),
                    ..StoredOutputs::default()
                });
                self.reported
                    .extend(stored.files().map(|it| it.name.clone()));
                records.push((generation, Some(stored)));
            }
            for (generation, stored) in records.into_iter().chain([(job.generation, None)]) {
                let record = Box::new(WorkerOutputs {
                    generation,
                    stored,
                    ..WorkerOutputs::default()
                });
                let job = job.spec.name.clone();
                assert!(
                    self.leader
                        .apply(Command::RecordWorkerOutputs { job, record })
                );
            }
        }
    }

    fn store(&mut self, job: &Job, worker: &WorkerName) -> Option<StoredOutputs> {
        self.online(worker.as_str())?;
        let mut stored = StoredOutputs {
            worker: worker.to_string(),
            folder: self.leader.core.replicated().outputs_folder(job),
            ..StoredOutputs::default()
        };
        if self.occurs("large outputs", 25) {
            stored.problem = "too large".to_owned();
            return Some(stored);
        }
        let name = format!(
            "outputs-g{}-{}-{worker}-{}",
            job.generation.0, job.spec.name, self.now_ms
        );
        let holders = self.holders();
        let own = holders.iter().find(|it| it.name == worker.as_str())?;
        let existing = [own];
        let second = copies::destinations(&existing, &holders).next()?;
        let mut names = vec![own.name.clone(), second.name.clone()];
        names.sort();
        for holder in &names {
            self.files_of(holder).insert(name.clone());
        }
        self.online(worker.as_str())?
            .unstored
            .remove(job.spec.name.as_str());
        self.count("stored");
        stored.file = Some(FileRef {
            name,
            holders: names,
            ..FileRef::default()
        });
        Some(stored)
    }

    /// Carries out one step of the plan of one job in ten.
    pub(super) fn repair(&mut self) {
        let names = self.leader.core.replicated().job_names();
        let names = Vec::from_iter(names.into_iter().cloned());
        for name in names {
            if self.rng.below(10) == 0 {
                self.repair_job(&self.leader.core.job(&name).unwrap());
            }
        }
    }

    fn repair_job(&mut self, job: &Arc<Job>) {
        for file in job
            .outputs
            .files()
            .filter(|it| !copies::needs_coordinators(it))
        {
            self.coordinator_files.remove(&file.name);
        }
        let plan = copies::plan(
            job,
            self.leader.core.replicated().storage_ids(job).folder,
            &self.holders(),
        );
        for (file, holder) in plan.copies {
            self.files_of(&holder).insert(file);
        }
        for (file, holder) in plan.removals {
            self.files_of(&holder).remove(&file);
        }
        if !plan.holders.is_empty() {
            let job = job.spec.name.clone();
            assert!(self.leader.apply(Command::RecordHolders {
                job,
                holders: plan.holders
            }));
        }
    }

    /// Returns the fate of a worker's files, from its own report.
    pub(super) fn survey(&self, worker: &str) -> Files {
        let mut machines = self.machines.iter();
        let Some(machine) = machines.find(|it| it.name == worker && it.session.is_some()) else {
            return Files::Unknown;
        };
        let holders = self.holders();
        let staying = || {
            holders
                .iter()
                .filter(|it| it.name != worker && !it.is_leaving)
        };
        let only = machine
            .files
            .iter()
            .filter(|file| !staying().any(|it| it.files.contains(*file)));
        let jobs = self.leader.core.replicated().job_names().into_iter();
        let jobs = Vec::from_iter(jobs.filter_map(|name| self.leader.core.job(name)));
        let is_listed = |name: &&String| {
            jobs.iter()
                .any(|job| job.outputs.files().any(|it| it.name == **name))
        };
        let (listed, unlisted): (Vec<_>, Vec<_>) = only.partition(is_listed);
        if !unlisted.is_empty() || !machine.unstored.is_empty() {
            Files::Stuck("it has the only copy of a file".to_owned())
        } else if listed.is_empty() {
            Files::Safe
        } else {
            Files::Movable
        }
    }

    /// Returns the coordinators and the online workers, sorted by name.
    fn holders(&self) -> Vec<Holder> {
        let core = &self.leader.core;
        let temporary = core.replicated().temporary_workers();
        let holder = |name: &str, files: &BTreeSet<String>| {
            let is_leaving =
                name != COORDINATORS && core.state().draining.contains(&testing::worker(name));
            Holder {
                name: name.to_owned(),
                machine: name.to_owned(),
                files: files.clone(),
                accepts_copies: true,
                is_leaving,
                is_temporary: temporary.contains(name)
                    && self.bug != PlantedBug::MachinesSeemToLast,
                is_failing: false,
                refuses_outputs: false,
            }
        };
        let online = self.machines.iter().filter(|it| it.session.is_some());
        let mut holders = Vec::from_iter(online.map(|it| holder(&it.name, &it.files)));
        holders.push(holder(COORDINATORS, &self.coordinator_files));
        holders.sort_by(|a, b| a.name.cmp(&b.name));
        holders
    }

    fn online(&mut self, worker: &str) -> Option<&mut Machine> {
        self.machines
            .iter_mut()
            .find(|it| it.name == worker && it.session.is_some())
    }

    fn files_of(&mut self, holder: &str) -> &mut BTreeSet<String> {
        if holder == COORDINATORS {
            return &mut self.coordinator_files;
        }
        &mut self.online(holder).unwrap().files
    }
}
