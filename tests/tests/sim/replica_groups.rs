//! The replica group simulation: ranks run the real engine around simulated programs, whose
//! collectives block. Half of the seeds have one failure at a time, and must lose no step.
//!
//! 1. [`script`] defines what is trained, and [`member`] carries out each command.
//! 2. [`programs`] runs the programs as processes, and [`handle`] connects them to their ranks.

mod handle;
mod member;
mod programs;
mod script;
mod tests;

use muster_cluster::state::{Job, OutcomeKind, Phase};
use muster_trainer::group::ExitKind;

use crate::cluster::{Report, Sim, run_to_end};
use crate::control::ControlPlane;
use crate::env::PlantedBug;
use crate::faults::{Fault, Profile};
use crate::net::{MS, Time};
use crate::rng::Rng;
pub(crate) use handle::ProgramHandle;
use programs::Programs;
pub(crate) use script::Script;
use script::{State, Values};

/// The time within which an injected fault takes effect.
const FAULT_DELAY: Time = 100 * MS;

/// The result of a check. The error describes the violation.
type Check = Result<(), String>;

fn require(condition: bool, problem: &str) -> Check {
    condition.then_some(()).ok_or_else(|| problem.to_owned())
}

#[derive(Debug)]
pub(crate) struct GroupRun {
    script: Script,
    pub(crate) job_text: String,
    has_shadows: bool,
    /// Whether a fault is injected only if the job must survive it without losing a step.
    has_single_failures: bool,
    programs: Programs,
    /// The time of the last fault, and the number of steps that were committed by then.
    last_fault: (Time, u64),
    /// The step of the last checkpoint whose files were checked.
    checked_step: Option<u64>,
}

/// Runs the simulation for one seed. The arguments are those of [`crate::cluster::run`].
pub(crate) fn run(seed: u64, size: Option<u64>, bug: PlantedBug, enable_log: bool) -> Report {
    let mut rng = Rng::new(seed ^ 0x6709);
    let has_bug = bug != PlantedBug::NoBug;
    // A round's cost grows with the square of the number of ranks, so large worlds are rare.
    let is_large = rng.chance(15);
    let layouts: &[(u32, u32)] = if has_bug {
        &[(2, 2)]
    } else if is_large {
        &[(2, 3), (3, 2), (4, 1)]
    } else {
        &[(1, 2), (1, 3), (2, 1), (2, 1), (2, 2), (2, 2), (3, 1)]
    };
    let (group_size, num_groups) = rng.pick(layouts).unwrap();
    let is_elastic = rng.chance(30);
    // A second failure would end the deadlock that the planted bug causes.
    let has_single_failures = rng.chance(50) || has_bug;
    let has_shadows = rng.chance(75) || has_single_failures && num_groups == 1;
    let script = Script {
        num_shards: rng.between(num_groups.into(), 6) as u32,
        last_step: rng.between(4, 11),
        stops_early: rng.chance(25),
        evaluate_every: rng.chance(60).then(|| rng.between(2, 6)),
        num_orders: if !has_bug && !is_elastic && rng.chance(40) {
            3
        } else {
            1
        },
        allows_any_order: rng.chance(40),
    };
    let min = if is_elastic { 1 } else { group_size };
    let max = group_size * num_groups;
    let profile = Profile::for_replica_groups(&mut rng, min, max, has_single_failures);
    let job_text = format!(
        r#"
        name = "sim"
        [train]
        logical_shards = {}
        steps = {}
        [program]
        group_size = {group_size}
        shadows = {has_shadows}
        elastic_group = {is_elastic}
        [workers]
        min = {min}
        max = {max}
        spares = {}
        [checkpoint]
        every = {}
        keep = 2
        "#,
        script.num_shards,
        script.last_step,
        profile.spares,
        rng.pick(&["2", "5", "100", "\"1s\""]).unwrap(),
    );
    // Several coordinators cost several times as much as one, and have faults of their own.
    let size = size.or((has_single_failures || rng.chance(95)).then_some(1));
    let control = ControlPlane::from_seed(seed, size).with_slow_ticks();
    let mut sim = Sim::new(seed, rng, profile, control, bug, enable_log);
    let num_devices = max + u32::from(sim.rng.chance(50));
    while sim
        .host_records
        .values()
        .map(|(_, count)| count)
        .sum::<u32>()
        < num_devices
    {
        sim.add_worker();
    }
    sim.env.log(format_args!(
        "{script:?}, single failures: {has_single_failures}"
    ));
    // A rank gives up on a checkpoint that it cannot write if a user then stops the job.
    sim.env.is_disk_sometimes_full &=
        !has_single_failures && !sim.profile.faults.contains(&Fault::Stop);
    sim.env.oracle.script = Some(script);
    sim.env.oracle.replicas.skips_periodic_comparison = true;
    sim.replica_groups = Some(GroupRun {
        script,
        job_text,
        has_shadows,
        has_single_failures,
        programs: Programs::new(script, !has_single_failures),
        last_fault: (0, 0),
        checked_step: None,
    });
    sim.submit();
    run_to_end(sim)
}

impl Sim {
    pub(crate) fn poll_programs(&mut self) {
        if let Some(run) = &mut self.replica_groups
            && let Err(violation) = run.programs.poll(&self.ranks, &mut self.env)
        {
            self.env.oracle.add_violation(violation);
        }
    }

    pub(crate) fn kill_program(&mut self, pid: Option<u32>) {
        if let Some((run, pid)) = self.replica_groups.as_mut().zip(pid) {
            run.programs.exit(pid, ExitKind::Killed, &mut self.env);
        }
    }

    /// Decides whether to inject a fault that hits the ranks `victims`. With single failures, the
    /// job must have run a whole step since the last one, and a copy of the state must survive.
    pub(crate) fn admit_fault(&mut self, victims: &[u32]) -> bool {
        let Some(run) = self
            .replica_groups
            .as_mut()
            .filter(|run| run.has_single_failures)
        else {
            return true;
        };
        let now = self.env.net.now;
        let programs = &run.programs;
        let (time, step) = run.last_fault;
        let has_recovered = now > time + FAULT_DELAY
            && programs.committed >= step.max(programs.committed_at_exit) + 2;
        let is_spared = |pid: &u32| !victims.contains(pid);
        let has_copy = match programs.active_groups().as_slice() {
            [group] if run.has_shadows => group.iter().any(is_spared),
            groups => groups.iter().any(|group| group.iter().all(is_spared)),
        };
        let is_admitted = has_recovered && has_copy;
        if is_admitted {
            run.last_fault = (now, programs.committed);
        }
        is_admitted
    }

    pub(crate) fn find_deadlock(&self) -> Option<String> {
        self.replica_groups.as_ref()?.programs.find_deadlock()
    }

    /// Checks the files of a new checkpoint, and that a completed job has run its whole program.
    pub(crate) fn check_group_job(&mut self, job: &Job) -> Check {
        let Some((run, manifest)) = self.replica_groups.as_mut().zip(job.latest_manifest()) else {
            return Ok(());
        };
        let step = manifest.step.0;
        if matches!(&job.phase, Phase::Ended(outcome) if outcome.kind == OutcomeKind::Completed) {
            require(
                step == run.script.last_step,
                "the final checkpoint is missing",
            )?;
            require(
                run.programs.has_finished,
                "the code after the loop has not run",
            )?;
        }
        if run.checked_step.replace(step) == Some(step) {
            return Ok(());
        }
        let folder = self.env.job(job.spec.name.as_str());
        let mut values = Values::new();
        for file in &manifest.files {
            let bytes = folder.files.borrow().read(&file.name).unwrap_or_default();
            let state = State::decode(&bytes).ok_or_else(|| format!("{} is damaged", file.name))?;
            values.extend(state.values);
        }
        let problem = format!("the files of step {step} differ from the undisturbed run");
        require(values == run.script.parameters(step), &problem)
    }
}
