//! Draws the policies, jobs and user requests of a queue simulation.
//!
//! A scenario begins with long jobs that fill the cluster. Short jobs of all teams then arrive
//! between holds, cancellations, and changes of priorities and of the policy.

use std::fmt::Write as _;
use std::sync::Arc;

use muster_cluster::command::{Command, JobUpdate, QueueCommand, Submission};
use muster_cluster::ids::JobName;
use muster_cluster::job::queue::Condition;
use muster_cluster::policy::Policy;
use muster_cluster::state::StopReason;

use crate::env::PlantedBug;
use crate::job;
use crate::model::NUM_SHARDS;
use crate::net::{MS, SECOND, Time};
use crate::rng::Rng;

const NUM_USERS: usize = 4;

/// The time within which all requests are sent.
const SCRIPT_DURATION: Time = 4 * SECOND;

/// A long job runs for 14 s, which is well beyond the deadline of a job within its team's quota.
const LONG_JOB_STEPS: u64 = 14;
const LONG_STEP_DELAY: Time = SECOND;

#[derive(Debug)]
pub(super) struct Scenario {
    /// The first policy is set before any job is submitted. The last one has no caps, and is set
    /// if a job could otherwise never start.
    pub(super) policies: Vec<DrawnPolicy>,
    pub(super) jobs: Vec<DrawnJob>,
    /// The requests in order, each with its time after the first policy.
    pub(super) script: Vec<(Time, Command)>,
}

/// A policy as the admin intends it. The checks use these values, not the parsed policy.
#[derive(Clone, Debug)]
pub(super) struct DrawnPolicy {
    pub(super) teams: Vec<DrawnTeam>,
    pub(super) min_run_ms: u64,
    /// The index of each user's team.
    pub(super) user_teams: [usize; NUM_USERS],
    fair_share: bool,
    half_life_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct DrawnTeam {
    pub(super) quota: u64,
    /// `u64::MAX` if the team has no cap.
    pub(super) cap: u64,
    weight: u64,
}

#[derive(Clone, Debug)]
pub(super) struct DrawnJob {
    pub(super) name: JobName,
    pub(super) user: usize,
    pub(super) min: u64,
    max: u64,
    spares: u64,
    redundancy: &'static str,
    num_steps: u64,
    pub(super) step_delay: Time,
    priority: i32,
    pub(super) time_limit_ms: Option<u64>,
    pub(super) after: Option<(JobName, Condition)>,
    starts_held: bool,
}

pub(super) fn user_name(user: usize) -> String {
    format!("user{user}")
}

pub(super) fn team_name(team: usize) -> String {
    format!("team{team}")
}

fn index_below(rng: &mut Rng, end: usize) -> usize {
    usize::try_from(rng.below(end as u64)).unwrap()
}

fn draw_priority(rng: &mut Rng) -> i32 {
    rng.pick(&[-5, 0, 0, 0, 5, 10]).unwrap()
}

impl Scenario {
    pub(super) fn draw(rng: &mut Rng, num_devices: u64, bug: PlantedBug) -> Self {
        let num_teams = 2 + index_below(rng, 2);
        let mut scenario = Self {
            policies: vec![DrawnPolicy::draw(rng, num_teams, num_devices)],
            jobs: Vec::new(),
            script: Vec::new(),
        };
        let num_long = rng.between(1, 2);
        let mut times: Vec<Time> = (0..rng.between(3, 5))
            .map(|_| rng.between(200 * MS, SCRIPT_DURATION))
            .chain((0..num_long).map(|_| 0))
            .collect();
        times.sort_unstable();
        for time in times {
            let job = DrawnJob::draw(rng, &scenario, num_devices, time == 0);
            scenario.add_job(rng, job, time);
        }
        for _ in 0..rng.pick(&[0, 0, 1, 2]).unwrap() {
            let mut policy = DrawnPolicy::draw(rng, num_teams, num_devices);
            if rng.chance(30) {
                // The last user is never the only member of a team.
                policy.user_teams[NUM_USERS - 1] = index_below(rng, num_teams);
            }
            let command = policy.command(scenario.policies.len(), bug);
            scenario.policies.push(policy);
            scenario.script.push((rng.below(SCRIPT_DURATION), command));
        }
        let mut last = scenario.policies[0].clone();
        last.teams.iter_mut().for_each(|team| team.cap = u64::MAX);
        scenario.policies.push(last);
        scenario.script.sort_by_key(|(time, _)| *time);
        scenario
    }

    /// Adds a job's submission at `time`, and the later requests for it.
    fn add_job(&mut self, rng: &mut Rng, job: DrawnJob, time: Time) {
        self.script.push((time, job.submission()));
        let later = |rng: &mut Rng, time: Time| time + rng.between(50 * MS, 1_500 * MS);
        let mut held_at = job.starts_held.then_some(time);
        if held_at.is_none() && rng.chance(12) {
            let time = later(rng, time);
            self.script.push((time, hold(&job.name, true)));
            held_at = Some(time);
        }
        if let Some(time) = held_at {
            self.script.push((later(rng, time), hold(&job.name, false)));
        }
        if rng.chance(15) {
            let update = JobUpdate {
                priority: Some(draw_priority(rng)),
                ..JobUpdate::default()
            };
            let job = job.name.clone();
            let command = Command::Queue(QueueCommand::Update { job, update });
            self.script.push((later(rng, time), command));
        }
        if rng.chance(5) {
            let job = job.name.clone();
            let reason = StopReason::Cancelled;
            let command = Command::Stop { job, reason };
            self.script.push((later(rng, time), command));
        }
        self.jobs.push(job);
    }

    pub(super) fn job(&self, name: &JobName) -> &DrawnJob {
        self.jobs.iter().find(|job| job.name == *name).unwrap()
    }
}

/// Returns the command that holds or releases a job.
pub(super) fn hold(job: &JobName, is_held: bool) -> Command {
    let update = JobUpdate {
        is_held: Some(is_held),
        ..JobUpdate::default()
    };
    let job = job.clone();
    Command::Queue(QueueCommand::Update { job, update })
}

impl DrawnPolicy {
    fn draw(rng: &mut Rng, num_teams: usize, num_devices: u64) -> Self {
        let mut quotas = vec![0; num_teams];
        for _ in 0..num_devices {
            quotas[index_below(rng, num_teams)] += u64::from(rng.chance(80));
        }
        let teams = quotas.into_iter().map(|quota| DrawnTeam {
            quota,
            cap: if rng.chance(50) {
                rng.between(quota.max(1), num_devices)
            } else {
                u64::MAX
            },
            weight: rng.between(1, 3),
        });
        Self {
            teams: teams.collect(),
            min_run_ms: rng.pick(&[0, 300, 1_000, 2_000]).unwrap(),
            user_teams: std::array::from_fn(|user| user % num_teams),
            fair_share: rng.chance(70),
            half_life_ms: rng.pick(&[1_000, 10_000, 3_600_000]).unwrap(),
        }
    }

    /// Returns the command that sets the policy. Its text starts with `index` as a comment.
    pub(super) fn command(&self, index: usize, bug: PlantedBug) -> Command {
        let unless = |planted, value| if bug == planted { 0 } else { value };
        let mut text = format!(
            "# {index}\nfair_share = {}\nhalf_life = \"{}ms\"\nmin_run_time = \"{}ms\"\n",
            self.fair_share,
            self.half_life_ms,
            unless(PlantedBug::IgnoreMinRunTime, self.min_run_ms),
        );
        for (index, team) in self.teams.iter().enumerate() {
            let users = (0..NUM_USERS).filter(|user| self.user_teams[*user] == index);
            let members: Vec<String> = users.map(user_name).collect();
            let name = team_name(index);
            let weight = team.weight;
            let quota = unless(PlantedBug::IgnoreQuotas, team.quota);
            writeln!(text, "[teams.{name}]\nmembers = {members:?}").unwrap();
            writeln!(text, "quota = {quota}\nweight = {weight}").unwrap();
            if team.cap != u64::MAX && bug != PlantedBug::IgnoreCaps {
                writeln!(text, "cap = {}", team.cap).unwrap();
            }
        }
        let policy = Policy::parse(&text, "policy.toml").unwrap();
        Command::Queue(QueueCommand::SetPolicy(Arc::new(policy)))
    }

    /// Returns the index with which [`Self::command`] built a policy.
    pub(super) fn index_of(policy: &Policy) -> Option<usize> {
        let first_line = policy.text.as_ref()?.lines().next()?;
        first_line.strip_prefix("# ")?.parse().ok()
    }
}

impl DrawnJob {
    fn draw(rng: &mut Rng, scenario: &Scenario, num_devices: u64, is_long: bool) -> Self {
        let earlier = &scenario.jobs;
        let policy = &scenario.policies[0];
        let user = index_below(rng, NUM_USERS);
        let mut min = if is_long && rng.chance(40) {
            rng.between(2, num_devices)
        } else {
            rng.pick(&[1, 1, 1, 2, 2, 3]).unwrap()
        };
        // A job above the cap is refused, so few are drawn.
        if rng.chance(90) {
            min = min.min(policy.teams[policy.user_teams[user]].cap);
        }
        let max = if rng.chance(65) {
            if is_long {
                num_devices
            } else {
                rng.between(min, 4)
            }
        } else {
            min
        };
        let conditions = [Condition::Success, Condition::Failure, Condition::Any];
        let dependency = rng.pick(earlier).map(|job| job.name);
        let after = dependency.zip(rng.pick(&conditions));
        let time_limit_ms = rng.pick(&[400, 1_500, 3_000, 60_000]);
        let (num_steps, step_delay, priority) = if is_long {
            (
                LONG_JOB_STEPS,
                LONG_STEP_DELAY,
                rng.pick(&[0, 0, 20]).unwrap(),
            )
        } else {
            (rng.between(2, 6), rng.below(300 * MS), draw_priority(rng))
        };
        Self {
            name: JobName::new(&format!("job{}", earlier.len())).unwrap(),
            user,
            min,
            max,
            spares: u64::from(rng.chance(20)),
            redundancy: rng
                .pick(&["full", "full", "full", "shadow", "none"])
                .unwrap(),
            num_steps,
            step_delay,
            priority,
            time_limit_ms: time_limit_ms.filter(|_| rng.chance(20)),
            after: after.filter(|_| !is_long && rng.chance(15)),
            starts_held: !is_long && rng.chance(8),
        }
    }

    fn submission(&self) -> Command {
        let Self {
            name,
            min,
            max,
            spares,
            redundancy,
            num_steps,
            priority,
            starts_held,
            ..
        } = self;
        let mut text = format!(
            r#"
            name = "{name}"
            [train]
            logical_shards = {NUM_SHARDS}
            steps = {num_steps}
            [workers]
            min = {min}
            max = {max}
            spares = {spares}
            redundancy = "{redundancy}"
            [checkpoint]
            every_steps = 8
            [queue]
            priority = {priority}
            hold = {starts_held}
            "#
        );
        if let Some(ms) = self.time_limit_ms {
            writeln!(text, "time_limit = \"{ms}ms\"").unwrap();
        }
        if let Some((job, condition)) = &self.after {
            let key = match condition {
                Condition::Success => "after",
                Condition::Failure => "after_failure",
                Condition::Any => "after_any",
            };
            writeln!(text, "{key} = [\"{job}\"]").unwrap();
        }
        Command::submit(Submission {
            owner: user_name(self.user),
            ..job::submission(&text)
        })
    }
}
