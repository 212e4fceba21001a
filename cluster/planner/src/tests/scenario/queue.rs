//! The scenario events of the queue.
//!
//! ```text
//! policy teams.a.quota=2; min_run_time='0s'
//!                                     an admin sets a policy; `;` separates its lines
//! submit j1 priority=1 team=a user=u time_limit=1h after=j0 label=zone=a gpu_model=h100 hold=true
//! update j1 [priority=1] [time_limit=1h] | hold j1 | release j1
//! pause j1 step=10                    all ranks close their world after this step
//! stopped j1 step=10                  the ranks of a stopping job save a checkpoint and exit
//! status                              prints positions, estimated starts, limits and usage
//! demand                              prints the ranks that each job has and wants
//! ```

use std::fmt::Write as _;
use std::sync::Arc;

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, JobUpdate, QueueCommand};
use muster_cluster::ids::RankId;
use muster_cluster::job::queue::parse_time_limit_ms;
use muster_cluster::policy::Policy;
use muster_cluster::state::OutcomeKind;

use super::Scenario;
use super::line::Line;
use crate::queue::{WaitingFor, demands};
use crate::testing::{job, outcome};
use crate::{CloseDirective, plan};

impl Scenario {
    pub(super) fn on_queue_event(&mut self, verb: &str, line: &Line<'_>, out: &mut String) {
        let name = line.words.first().copied().unwrap_or_default();
        match verb {
            "policy" => {
                let text = line.words.join(" ").replace(';', "\n");
                let policy = Arc::new(Policy::parse(&text, "policy").unwrap());
                self.command(Command::Queue(QueueCommand::SetPolicy(policy)), out);
            }
            "update" | "hold" | "release" => {
                let update = JobUpdate {
                    priority: line.find("priority").map(|text| text.parse().unwrap()),
                    time_limit_ms: (line.find("time_limit"))
                        .map(|text| parse_time_limit_ms(text).unwrap()),
                    is_held: (verb != "update").then_some(verb == "hold"),
                };
                let job = job(name);
                self.command(Command::Queue(QueueCommand::Update { job, update }), out);
            }
            "pause" => self.pause(name, line),
            "stopped" => {
                let step = line.required_number("step");
                self.on_event(&format!("commit {name} step={step}"), out);
                let finish = Command::Finish {
                    job: job(name),
                    generation: self.state.jobs[&job(name)].generation,
                    outcome: outcome(OutcomeKind::Interrupted, step),
                };
                self.command(finish, out);
            }
            "demand" => self.print_demand(out),
            "status" => self.print_status(out),
            _ => panic!(
                "{:?}: unknown event; see the header of scenario.rs",
                line.text
            ),
        }
    }

    fn pause(&mut self, name: &str, line: &Line<'_>) {
        let decisions = plan(
            &self.state,
            &self.observed,
            Timeouts::default(),
            self.now_ms,
        );
        let Some(CloseDirective::AfterStep(reason)) = decisions.closing.get(&job(name)) else {
            panic!("{name} was not asked to pause");
        };
        let mut report = line.close_report();
        report.paused = true;
        report.evaluated = true;
        report.reason = reason.clone();
        let ranks = &self.state.jobs[&job(name)].world.as_ref().unwrap().ranks;
        let reports = (0..)
            .zip(ranks)
            .map(|(rank, _)| (RankId(rank), report.clone()));
        let reports = reports.collect();
        self.observed_world(name).close_reports = reports;
    }

    fn print_demand(&self, out: &mut String) {
        let jobs: Vec<_> = self.state.open_jobs().collect();
        let clock = (Timeouts::default(), self.now_ms);
        for (name, demand) in demands(&self.state, &self.observed, &jobs, clock) {
            let placed = demand.placed_ranks;
            let wanted = demand.wanted_ranks;
            let code = demand.waiting_for.map_or("nothing", WaitingFor::as_str);
            writeln!(
                out,
                "  {name}: has {placed}, wants {wanted}, waits for {code}"
            )
            .unwrap();
        }
    }

    fn print_status(&self, out: &mut String) {
        let decisions = plan(
            &self.state,
            &self.observed,
            Timeouts::default(),
            self.now_ms,
        );
        for (name, status) in decisions.queue {
            let position = status
                .position
                .map(|position| format!(" position {position}"));
            let start = status
                .estimated_start_ms
                .map(|ms| format!(", expected at {ms}"));
            let limit = (status.limit).map(|(limit, reason)| format!(" limit {limit} ({reason})"));
            let text: String = [position, start, limit].into_iter().flatten().collect();
            writeln!(out, "  {name}:{text}").unwrap();
        }
        for ((user, team), account) in &self.state.usage.accounts {
            let account = account.at(self.now_ms, self.state.policy.half_life_ms);
            let num_devices = account.num_devices;
            let device_ms = account.device_ms;
            writeln!(
                out,
                "  {user}/{team}: holds {num_devices}, used {device_ms} ms"
            )
            .unwrap();
        }
    }
}

/// Formats a decision of the queue.
pub(super) fn describe(command: &QueueCommand) -> String {
    match command {
        QueueCommand::Evict { job, eviction, .. } => {
            format!("{job} stops    ({})", eviction.reason)
        }
        QueueCommand::CancelDependent { job, reason } => {
            format!("{job} is cancelled    ({reason})")
        }
        other => panic!("the planner never proposes {other:?}"),
    }
}
