//! The passes of the autoscaler, with the leader's real views and commands.

use muster_autoscale::{
    Action, Autoscaler, Decision, Demand, Files, Machine, Observation, Pool, Service, Shape,
    Spending, Worker,
};
use muster_cluster::command::{Command, QueueCommand, RemovalCommand};
use muster_coordinator_core::Input;
use muster_proto::v1;

use super::leader::Leader;
use super::{PlantedBug, World};
use crate::{MINUTE_MS, demand, testing};

const POOLS: &str = "pool.spot = { provider = 'p', max = 6, idle = '3m', boot_timeout = '5m' }";

pub(super) fn start(leader: &Leader) -> Autoscaler {
    let pool = Pool::parse_all(POOLS, "pools.toml").unwrap().remove(0);
    Autoscaler::new(
        vec![(pool, Spending::default())],
        &leader.core.replicated().cluster_tag(),
    )
}

impl World {
    pub(super) fn scale(&mut self) {
        if self.now_ms < self.expired_until_ms {
            return self.autoscaler.record_outage();
        }
        let wall_ms = self.leader.now.wall_ms;
        let plan = self.autoscaler.decide(&self.observe(), wall_ms);
        self.to_examine = plan.workers_to_examine;
        self.leader.input(Input::Pools(v1::PoolsReport {
            kept_machines: plan.kept_machines,
            lifetime_ms: MINUTE_MS,
            ..v1::PoolsReport::default()
        }));
        for decision in &plan.decisions {
            if self.act(decision) {
                self.autoscaler.record_success(decision, wall_ms);
            } else {
                self.autoscaler.record_failure(decision, wall_ms);
            }
        }
    }

    /// Requires the leader to know of every machine that is left, so that its hooks report it.
    pub(super) fn check_alerts(&mut self) {
        let kept = self
            .leader
            .core
            .view()
            .pools_report()
            .unwrap()
            .kept_machines
            .clone();
        let left = self.machines.iter().filter(|it| it.exists);
        for name in Vec::from_iter(left.map(|it| it.name.clone())) {
            let worker = self.observe().workers.remove(&name);
            self.require(
                kept.contains_key(&name),
                &format!("{name} stays without an alert: {worker:?}"),
            );
            self.count("kept");
        }
    }

    fn observe(&self) -> Observation {
        let core = &self.leader.core;
        let existing = self.machines.iter().enumerate().filter(|(_, it)| it.exists);
        let machines = existing.map(|(id, machine)| Machine {
            name: machine.name.clone(),
            id: id.to_string(),
            age_ms: self.now_ms - machine.created_ms,
        });
        let nodes = core.view().node_views(self.leader.now).into_iter();
        let demands = core.state().open_jobs().filter_map(|(name, _)| {
            let view = core.view().job_view(name.as_str())?.demand?;
            Some(Demand {
                placed_ranks: view.placed_ranks,
                ..demand(name.as_str(), view.min_ranks..=view.wanted_ranks)
            })
        });
        let restored_ms = core
            .state()
            .restored_ms
            .filter(|_| self.bug != PlantedBug::RestoreGoesUnnoticed);
        Observation {
            machines: [("spot".to_owned(), machines.collect())].into(),
            workers: nodes
                .map(|node| (node.worker.clone(), self.worker(&node)))
                .collect(),
            demands: demands.collect(),
            restarted_ms_ago: restored_ms.map(|ms| self.leader.now.wall_ms - ms),
        }
    }

    fn worker(&self, node: &v1::NodeView) -> Worker {
        let is_examined = self.to_examine.contains(&node.worker);
        Worker {
            offline_ms: (!node.connected).then_some(node.last_seen_ms_ago),
            is_busy: !node.jobs.is_empty(),
            service: if node.draining {
                Service::Released
            } else {
                Service::Available
            },
            free: Shape {
                num_slots: node.num_devices.saturating_sub(node.num_busy),
                ..Shape::default()
            },
            files: if is_examined {
                self.survey(&node.worker)
            } else {
                Files::Unknown
            },
        }
    }

    fn act(&mut self, decision: &Decision) -> bool {
        let worker = testing::worker(&decision.name);
        let reason = String::new();
        let command = match &decision.action {
            Action::Create => {
                self.create(&decision.name);
                return true;
            }
            Action::Destroy { id } => {
                self.destroy(id.parse().unwrap());
                return true;
            }
            Action::DrainIfIdle => Command::DrainIfIdle { worker, reason },
            Action::Drain | Action::Undrain => {
                let is_draining = decision.action == Action::Drain;
                Command::Drain {
                    worker,
                    is_draining,
                    reason,
                }
            }
            Action::Remove => Command::Queue(QueueCommand::Remove(RemovalCommand::Worker(worker))),
        };
        self.leader.apply(command)
    }
}
