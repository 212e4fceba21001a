//! Parses and runs scenarios: text files of cluster events and the leader's responses.
//!
//! A block lists events, one per line. The results follow `----`: the response to each command, and
//! then the planner's decisions. Decisions are applied immediately, until the planner has no more.
//! The interpreter stands in for the leader's observations: it tracks which workers are silent, how
//! long a job has waited for more workers, and how long ranks have taken to report.
//!
//! ```text
//! at 500                              sets the leader's clock to 500 ms
//! worker w1 devices=2 build=b2        w1 registers with a new incarnation and connects
//!     [gpus=4] [gpu=a]                it also has GPUs of this model
//!     [programs-only] [faulty=1]      its build has no CUDA support; this GPU is faulty
//!     [cpus=8] [memory=8GiB]          its capacity
//!     [again]                         it keeps its incarnation
//!     [host=10.0.0.2]                 its address; the default is loopback
//! silent w1 | back w1                 its stream breaks | reconnects in the same incarnation
//! over-budget w1                      its pool has used its daily budget
//! late tick                           the leader itself was delayed, so all timeouts restart
//! leader                              a new leader starts with the log but no observations
//! submit j1 workers.min=2 [fresh]     submits a small job with these overrides
//! stop j1                             the user cancels the job
//! notice w1                           w1 announces its shutdown
//! drain w1 | undrain w1               an operator drains w1 | returns it to service
//! scale j1 max=3                      the user sets the maximum number of ranks
//! samples j1 step=40 shard=2 rows=17,803
//!                                     a rank reports the samples of a suspected shard
//! printed j1 a line                   the last output of the process that exited last
//! abandon j1                          an operator abandons the state of unreachable ranks
//! gone j1 rank=0 signal 9             a worker observed a rank's exit
//! closed j1 rank=0 step=41 has=0..2,3..4 [reduced] [evaluated] [paused] [lost=1,2] REASON
//!                                     a rank closed its world and reports its state;
//!                                     step=none: it has no state; keeps=0..16: its optimizer
//!                                     state segments; partial: it is missing parameters;
//!                                     suspects=1: these ranks compute incorrect results;
//!                                     isolated=2,3: the machine of these ranks has a bad link;
//!                                     active: its replica group's program has the state;
//!                                     shadows=0/2: it has a copy of position 0 of 2;
//!                                     notice=TEXT: a clause for the ledger;
//!                                     code=1 [at_start]: its script has failed with this code;
//!                                     rank=0,1: several ranks report the same
//! active j1 groups=0,1                these replica groups have the state
//! excluded j1 groups=1                these sum in another order, and may not train
//! ready j1 p5                         a standby is initialized
//! follows j1 p5 [reaches=1,2]         it follows the steps and reaches these processes, or all
//! standby-gone j1 p5 signal 9         a worker observed its exit
//! unable j1 w1 the data is missing    the machine of w1 cannot run the job
//! broken j1 the files are corrupt     a world reports that it cannot continue
//! failed j1 rank=0 out of memory      a rank reports that the job cannot continue anywhere
//! progress j1 [step=41]               the world applied a step, for this total
//! pace j1 us=100,300 [updates=50,50] [steps=16]
//!                                     each rank's time per shard and per update, measured over
//!                                     this many steps
//! commit j1 step=100 [history=1] [generation=1]
//!                                     a checkpoint of the newest or an older world is durable
//! damaged j1 step=100 [history=1]     a checkpoint turned out to be corrupt
//! end j1 step=1000                    the world completed the job
//! ```
//!
//! [`queue`] describes the events of the queue.

mod line;
mod queue;
mod text;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, StampedCommand};
use muster_cluster::ids::{Generation, History, Incarnation, JobName, ProcessId, RankId, Step};
use muster_cluster::state::{ClusterState, OutcomeKind, Phase, StopReason, World};

use crate::testing::{job, manifest, outcome, submit_with, worker};
use crate::{CloseDirective, Observed, ObservedWorld, Plan, ProcessTimings, Standby, plan};
use line::Line;
use text::{describe, describe_response, format_gpu, format_suspect_shards};

/// Runs a scenario, and returns the same text with the actual results of each block.
pub(super) fn run_scenario(text: &str) -> String {
    let mut scenario = Scenario::default();
    let mut out = String::new();
    for block in text.split("\n\n") {
        let (events, _) = block.split_once("\n----").unwrap_or((block, ""));
        let events = events.trim_end();
        out += events;
        out += "\n";
        let lines = events.lines().filter(|line| !line.starts_with('#'));
        let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        if !lines.is_empty() {
            out += "----\n";
            for line in lines {
                scenario.on_event(line, &mut out);
            }
            scenario.decide(&mut out);
        }
        out += "\n";
    }
    out.truncate(out.trim_end().len());
    out + "\n"
}

#[derive(Default)]
struct Scenario {
    state: ClusterState,
    observed: Observed,
    now_ms: u64,
}

impl Scenario {
    fn on_event(&mut self, text: &str, out: &mut String) {
        let (verb, rest) = text.split_once(' ').unwrap_or((text, ""));
        let line = Line {
            text,
            words: rest.split_whitespace().collect(),
        };
        let name = line.words.first().copied().unwrap_or_default();
        let now_ms = self.now_ms;
        match verb {
            "at" => {
                self.now_ms = name.parse().unwrap();
                self.observed.wall_ms = self.now_ms;
            }
            "worker" => {
                let last = self
                    .state
                    .nodes
                    .get(&worker(name))
                    .map_or(0, |node| node.incarnation.0);
                let node = line.node(last + u64::from(!line.has("again")));
                self.connect(name, node.incarnation);
                self.command(
                    Command::RegisterWorker {
                        worker: worker(name),
                        node,
                    },
                    out,
                );
            }
            "silent" => {
                self.observed.connected.remove(&worker(name)).unwrap();
                self.observed.silent_since_ms.insert(worker(name), now_ms);
            }
            "back" => self.connect(name, self.state.nodes[&worker(name)].incarnation),
            "notice" => {
                self.observed.leaving.insert(worker(name));
                self.observed.shutting_down.insert(worker(name));
            }
            "over-budget" => drop(self.observed.over_budget.insert(worker(name))),
            "late" => self.restart_timeouts(),
            "leader" => self.switch_leader(),
            "submit" => {
                let overrides: Vec<&str> = line
                    .words
                    .iter()
                    .filter(|word| word.contains('='))
                    .copied()
                    .collect();
                let is_fresh = line.has("fresh");
                self.command(
                    submit_with(name, &overrides, |submission| submission.fresh = is_fresh),
                    out,
                );
            }
            "stop" => self.command(
                Command::Stop {
                    job: job(name),
                    reason: StopReason::Cancelled,
                },
                out,
            ),
            "gone" => {
                let rank = line.rank();
                self.observed_world(name).exits.insert(rank, line.reason());
            }
            "closed" => {
                let observed = self.observed_world(name);
                for rank in line.numbers("rank") {
                    let exit_code = line.number("code").unwrap_or_default();
                    observed.record_program_exit(RankId(rank), exit_code.try_into().unwrap());
                    observed
                        .close_reports
                        .insert(RankId(rank), line.close_report());
                }
                observed.closing_since_ms.get_or_insert(now_ms);
            }
            "closing" => {
                let notices = &mut self.observed_world(name).closing_notices;
                notices.insert(line.rank(), line.closing_notice(now_ms));
            }
            "active" => {
                self.observed_world(name).active_groups =
                    line.numbers("groups").into_iter().collect();
            }
            "excluded" => {
                let observed = self.observed_world(name);
                observed.excluded_groups = line.numbers("groups").into_iter().collect();
                observed.groups_reported_ms = now_ms;
            }
            "ready" => {
                let standbys = &mut self.observed_world(name).standbys;
                standbys.insert(line.process(), Standby::Ready);
            }
            "follows" => {
                let reached = match line.find("reaches") {
                    Some(list) => list
                        .split(',')
                        .map(|id| ProcessId(id.parse().unwrap()))
                        .collect(),
                    None => (1..=self.state.jobs[&job(name)].newest_process.0)
                        .map(ProcessId)
                        .collect(),
                };
                let standbys = &mut self.observed_world(name).standbys;
                standbys.insert(line.process(), Standby::Following { reached });
            }
            "standby-gone" => {
                let process = line.process();
                let location = self.state.jobs[&job(name)].standbys[&process].clone();
                let cause = line.words[2..].join(" ");
                self.observed_world(name)
                    .record_standby_exit(process, &location, cause, now_ms);
            }
            "unable" => {
                let host = self.state.nodes[&worker(line.words[1])].host.clone();
                let reason = line.words[2..].join(" ");
                self.observed_world(name)
                    .unusable_hosts
                    .insert(host, reason);
            }
            "broken" => self.observed_world(name).unrecoverable_reason = Some(line.reason()),
            "failed" => self.fail(name, &line, out),
            "progress" => {
                let observed = self.observed_world(name);
                observed.progressed = true;
                observed.applied_steps = line.number("step").map(Step).or(observed.applied_steps);
            }
            "samples" => {
                let rows = line.find("rows").unwrap().split(',');
                let rows = rows.map(|row| row.parse().unwrap()).collect();
                let shard = line.required_number("shard").try_into().unwrap();
                let observed = self.observed_world(name);
                let suspect = observed.suspect_samples.get_or_insert_default();
                suspect.step = Step(line.required_number("step"));
                suspect.rows.insert(shard, rows);
            }
            "printed" => {
                let line = line.words[1..].join(" ");
                self.observed_world(name).log_tail += &(line + "\n");
            }
            "abandon" => self.command(Command::AbandonState { job: job(name) }, out),
            "pace" => self.set_timings(name, &line),
            "drain" | "undrain" => self.command(
                Command::Drain {
                    worker: worker(name),
                    is_draining: verb == "drain",
                    reason: String::new(),
                },
                out,
            ),
            "scale" => self.command(
                Command::Scale {
                    job: job(name),
                    max: line.required_number("max").try_into().unwrap(),
                },
                out,
            ),
            "commit" => {
                let job_state = &self.state.jobs[&job(name)];
                let history = line.number("history").map_or(job_state.history, History);
                let generation = line
                    .number("generation")
                    .map_or(job_state.generation, Generation);
                let manifest = manifest(history, generation, line.required_number("step"));
                self.command(
                    Command::CommitManifest {
                        keeps_previous: false,
                        job: job(name),
                        manifest,
                    },
                    out,
                );
            }
            "damaged" => {
                let step = Step(line.required_number("step"));
                let manifest = self.state.jobs[&job(name)]
                    .manifests
                    .iter()
                    .find(|manifest| manifest.step == step);
                let history = line
                    .number("history")
                    .map_or(manifest.unwrap().history, History);
                let reason = "a file's hash is wrong".to_owned();
                self.command(
                    Command::RejectManifest {
                        job: job(name),
                        history,
                        step,
                        reason,
                    },
                    out,
                );
            }
            "end" => {
                let generation = self.state.jobs[&job(name)].generation;
                let outcome = outcome(OutcomeKind::Completed, line.required_number("step"));
                self.command(
                    Command::Finish {
                        job: job(name),
                        generation,
                        outcome,
                    },
                    out,
                );
            }
            _ => self.on_queue_event(verb, &line, out),
        }
    }

    fn connect(&mut self, name: &str, incarnation: Incarnation) {
        self.observed.silent_since_ms.remove(&worker(name));
        self.observed.connected.insert(worker(name), incarnation);
    }

    /// Restarts all timeouts, because a leader whose clock jumped cannot tell who missed
    /// heartbeats.
    fn restart_timeouts(&mut self) {
        let now_ms = self.now_ms;
        self.observed
            .silent_since_ms
            .values_mut()
            .for_each(|since| *since = now_ms);
        let worlds = self.observed.worlds.values_mut();
        worlds
            .filter_map(|observations| observations.closing_since_ms.as_mut())
            .for_each(|since| *since = now_ms);
    }

    /// Switches to a new leader, which knows the worlds from the log but has no observations.
    fn switch_leader(&mut self) {
        let worlds = self.state.jobs.iter().filter(|(_, job)| job.has_world());
        let worlds = worlds.map(|(name, job)| {
            let observations = ObservedWorld {
                generation: job.generation,
                ..ObservedWorld::default()
            };
            (name.clone(), observations)
        });
        let workers = self.state.nodes.keys();
        self.observed = Observed {
            connected: BTreeMap::new(),
            silent_since_ms: workers.map(|name| (name.clone(), self.now_ms)).collect(),
            leaving: self.observed.leaving.clone(),
            worlds: worlds.collect(),
            wall_ms: self.now_ms,
            ..Observed::default()
        };
    }

    /// Fails a job with the message of one of its ranks, as the coordinator does.
    fn fail(&mut self, name: &str, line: &Line<'_>, out: &mut String) {
        let job_state = &self.state.jobs[&job(name)];
        let reason = format!("rank {}: {}", line.rank(), line.reason());
        let end = Command::Finish {
            job: job(name),
            generation: job_state.generation,
            outcome: job_state.outcome_at_checkpoint(OutcomeKind::Failed, reason),
        };
        self.execute(end, out);
    }

    fn observed_world(&mut self, name: &str) -> &mut ObservedWorld {
        self.observed.worlds.get_mut(&job(name)).unwrap()
    }

    fn set_timings(&mut self, name: &str, line: &Line<'_>) {
        let world = self.state.jobs[&job(name)].world.clone().unwrap();
        let speed = &mut self.observed_world(name).speed;
        let numbers = |key| line.find(key).into_iter().flat_map(|list| list.split(','));
        let updates = numbers("updates").chain(std::iter::repeat("0"));
        let us = numbers("us")
            .zip(updates)
            .map(|(us, update)| ProcessTimings {
                computing_us: us.parse().unwrap(),
                updating_us: update.parse().unwrap(),
                ..ProcessTimings::default()
            });
        let processes = world.ranks.iter().map(|rank| rank.process);
        speed.timings.extend(processes.zip(us));
        speed.num_steps = line.number("steps").unwrap_or(16).try_into().unwrap();
    }

    fn apply(&mut self, command: Command) -> muster_cluster::apply::CommandResult {
        self.state.apply(StampedCommand {
            actor: None,
            stamp_ms: self.now_ms,
            request: None,
            command,
        })
    }

    fn command(&mut self, command: Command, out: &mut String) {
        if let Some(text) = describe_response(self.apply(command)) {
            writeln!(out, "{text}").unwrap();
        }
    }

    /// Applies decisions until none are left. Devices that one job releases may serve another job
    /// in the next round.
    fn decide(&mut self, out: &mut String) {
        const MAX_ROUNDS: usize = 32;
        for _ in 0..MAX_ROUNDS {
            let now_ms = self.now_ms;
            let decisions = plan(&self.state, &self.observed, Timeouts::default(), now_ms);
            if decisions.commands.is_empty() {
                self.print_waits(&decisions, out);
                self.assert_phases();
                return;
            }
            for command in decisions.commands {
                self.execute(command, out);
            }
        }
        panic!("the planner does not converge");
    }

    /// Prints the closing worlds and the waiting jobs, once the leader has nothing left to propose.
    fn print_waits(&mut self, decisions: &Plan, out: &mut String) {
        for (name, closing) in &decisions.closing {
            let (timing, reason) = match closing {
                CloseDirective::Now(reason) => ("now", reason),
                CloseDirective::AfterStep(reason) => ("after the step", reason),
            };
            // The reason for waiting already starts with the reason for closing.
            let reason = decisions
                .waits
                .get(name)
                .map_or(reason, |wait| &wait.reason);
            writeln!(out, "{name} closes {timing}    ({reason})").unwrap();
        }
        for (name, processes) in &decisions.unresponsive {
            let names: Vec<String> = processes.iter().map(ToString::to_string).collect();
            writeln!(out, "{name} kills {}", names.join(", ")).unwrap();
        }
        let waits = decisions.waits.iter();
        for (name, wait) in waits.filter(|(name, _)| !decisions.closing.contains_key(name)) {
            writeln!(out, "{name} {wait}").unwrap();
        }
        for name in self.state.jobs.keys() {
            let observations = self.observed.worlds.entry(name.clone()).or_default();
            decisions.record_in(observations, name, self.now_ms);
        }
    }

    fn execute(&mut self, command: Command, out: &mut String) {
        match &command {
            Command::StartWorld {
                job,
                world,
                reason,
                suspect_shards,
                ..
            } => {
                let world_text = match self.state.jobs[job].spec.groups() {
                    Some(groups) => text::describe_groups(world, groups),
                    None => describe(world),
                };
                let suspects = suspect_shards.iter().map(format_suspect_shards);
                let suspects: String = suspects.collect();
                writeln!(out, "{job} {world_text}    ({reason}){suspects}").unwrap();
                self.track_next_world(job, world);
            }
            Command::StartStandby {
                job,
                process,
                location,
            } => {
                let worker = &location.worker;
                let gpu = format_gpu(location);
                writeln!(out, "{job} starts {process} on {worker}{gpu}").unwrap();
            }
            Command::EndStandby {
                job,
                process,
                reason,
            } => {
                self.observed_world(job.as_str()).standbys.remove(process);
                writeln!(out, "{job} ends {process}    ({reason})").unwrap();
            }
            Command::Finish { job, outcome, .. } => {
                let kind = outcome.kind.as_str();
                let step = outcome.step;
                let reason = &outcome.reason;
                writeln!(out, "{job} ends {kind} at step {step}    ({reason})").unwrap();
            }
            Command::ExcludeWorker {
                job,
                worker,
                reason,
                ..
            } => writeln!(out, "{job} excludes {worker}    ({reason})").unwrap(),
            Command::Queue(command) => writeln!(out, "{}", queue::describe(command)).unwrap(),
            other => panic!("the planner never proposes {other:?}"),
        }
        self.apply(command)
            .expect("a decision is valid for the state that it was made from");
    }

    fn track_next_world(&mut self, name: &JobName, world: &World) {
        let old = self.state.jobs[name].world.as_ref();
        let observations = self.observed.worlds.entry(name.clone()).or_default();
        *observations = observations.for_next_world(old, world, self.now_ms);
    }

    fn assert_phases(&self) {
        for (name, job_state) in &self.state.jobs {
            let is_running = matches!(job_state.phase, Phase::Running | Phase::Stopping(_));
            assert_eq!(
                is_running,
                job_state.has_world(),
                "{name} has a world exactly while it runs"
            );
        }
    }
}
