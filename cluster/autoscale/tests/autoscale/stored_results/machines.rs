//! Machines whose workers speak the real protocol, and run scripts that only take time.

use std::collections::BTreeSet;

use muster_coordinator_core::{Input, Session};
use muster_proto::v1;
use v1::from_worker::Message as FromWorker;
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_worker::Message as ToWorker;

use super::World;
use crate::MINUTE_MS;

#[derive(Default)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) created_ms: u64,
    pub(super) exists: bool,
    /// The time from which its worker connects.
    boot_ms: u64,
    /// The time of its first connection.
    joined_ms: Option<u64>,
    pub(super) session: Option<Session>,
    /// The running script, and the time of its end unless that has been reported.
    rank: Option<(v1::RankKey, Option<u64>)>,
    /// The archives in its file store.
    pub(super) files: BTreeSet<String>,
    /// The jobs whose outputs are only in its working directories.
    pub(super) unstored: BTreeSet<String>,
}

impl Machine {
    pub(super) fn has_rank(&self) -> bool {
        self.rank.is_some()
    }

    /// Restarts the worker after the restore of a backup from `backup_ms`.
    pub(super) fn lose_leader(&mut self, backup_ms: u64) {
        self.session = None;
        self.rank = None;
        if self.joined_ms.is_none_or(|ms| ms >= backup_ms) {
            self.boot_ms = u64::MAX;
        }
    }
}

impl World {
    pub(super) fn create(&mut self, name: &str) {
        let boot_ms = if self.occurs("failed boot", 10) {
            u64::MAX
        } else {
            self.now_ms + self.rng.below(MINUTE_MS)
        };
        self.machines.push(Machine {
            name: name.to_owned(),
            created_ms: self.now_ms,
            exists: true,
            boot_ms,
            ..Machine::default()
        });
    }

    pub(super) fn destroy(&mut self, id: usize) {
        let machine = self.delete(id);
        let has_copies = machine.files.iter().all(|file| self.has_copy(file));
        self.require(
            has_copies && machine.unstored.is_empty(),
            "an only copy was destroyed",
        );
        self.count("destroyed");
    }

    /// The cloud takes all machines without notice.
    pub(super) fn reclaim_all(&mut self) {
        for id in 0..self.machines.len() {
            self.delete(id);
        }
        let survives = self.reported.iter().all(|file| self.has_copy(file));
        self.require(survives, "a stored result was lost");
    }

    fn delete(&mut self, id: usize) -> Machine {
        let machine = std::mem::take(&mut self.machines[id]);
        if let Some(session) = machine.session {
            self.leader.input(Input::WorkerGone { session });
        }
        machine
    }

    fn has_copy(&self, file: &str) -> bool {
        self.coordinator_files.contains(file)
            || self.machines.iter().any(|it| it.files.contains(file))
    }

    pub(super) fn tick_machines(&mut self) {
        for id in 0..self.machines.len() {
            let machine = &self.machines[id];
            match machine.session {
                Some(session) => self.tick_worker(id, session),
                None if machine.exists && machine.boot_ms <= self.now_ms => self.connect(id),
                None => {}
            }
        }
        for (session, message) in std::mem::take(&mut self.leader.sent) {
            if let Some(id) = self
                .machines
                .iter()
                .position(|it| it.session == Some(session))
            {
                self.receive(id, session, message);
            }
        }
    }

    fn connect(&mut self, id: usize) {
        let session = Session(self.now_ms * 1_000 + id as u64);
        let machine = &mut self.machines[id];
        machine.session = Some(session);
        machine.joined_ms.get_or_insert(self.now_ms);
        let worker = v1::RegisterWorker {
            worker: machine.name.clone(),
            incarnation: self.now_ms,
            num_devices: 1,
            class: Some(v1::NumericsClass::default()),
            host: format!("10.0.0.{id}"),
            ..v1::RegisterWorker::default()
        };
        let hello = v1::WorkerHello {
            reads_job_spec: true,
            worker: Some(worker),
            ..v1::WorkerHello::default()
        };
        self.leader.input(Input::Hello { session, hello });
    }

    fn tick_worker(&mut self, id: usize, session: Session) {
        if self.occurs("worker crash", 3_000) {
            self.machines[id].lose_leader(0);
            return self.leader.input(Input::WorkerGone { session });
        }
        self.send(session, FromWorker::Heartbeat(v1::Heartbeat::default()));
        if let Some((key, end_ms)) = &mut self.machines[id].rank
            && end_ms.take_if(|ms| *ms <= self.now_ms).is_some()
        {
            let key = key.clone();
            self.report(session, &key, Report::Done(v1::Done::default()));
        }
    }

    fn receive(&mut self, id: usize, session: Session, message: ToWorker) {
        match message {
            ToWorker::Assignment(assignment) => {
                let key = assignment.key();
                let end_ms = self.now_ms + self.rng.below(4 * MINUTE_MS);
                self.machines[id].rank = Some((key.clone(), Some(end_ms)));
                self.machines[id].unstored.insert(key.job.clone());
                let started = v1::RankStarted {
                    key: Some(key.clone()),
                    pid: 1,
                };
                self.send(session, FromWorker::Started(started));
                let ready = v1::Ready {
                    address: "10.0.0.1:1".to_owned(),
                    ..v1::Ready::default()
                };
                self.report(session, &key, Report::Ready(ready));
            }
            ToWorker::End(_)
            | ToWorker::Directive(v1::RankDirective {
                directive: Some(Directive::Exit(_) | Directive::Close(_)),
                ..
            }) => {
                if let Some((key, _)) = self.machines[id].rank.take() {
                    let exited = v1::RankExited {
                        key: Some(key),
                        ..v1::RankExited::default()
                    };
                    self.send(session, FromWorker::Exited(exited));
                }
            }
            _ => {}
        }
    }

    fn report(&mut self, session: Session, key: &v1::RankKey, report: Report) {
        let report = v1::RankReport {
            key: Some(key.clone()),
            report: Some(report),
        };
        self.send(session, FromWorker::Report(report));
    }

    fn send(&mut self, session: Session, message: FromWorker) {
        self.leader.input(Input::FromWorker { session, message });
    }
}
