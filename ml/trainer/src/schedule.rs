//! How the learning rate moves: a factor that depends on the step alone. In f64 with `libm`, whose
//! bits are the same on every machine.

use std::ops::Bound::Included;

use muster_cluster::job::key::{Decides, Key};
use muster_cluster::job::spec::{MAX_STEPS, StopSpec};
use muster_cluster::job::{Alternative, Choice, Resolved, Section, Table, TableError};

/// A schedule multiplies the learning rate by a factor that depends on the step alone.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScheduleSpec {
    /// The factor rises linearly from `1/(warmup_steps+1)` over so many steps.
    pub warmup_steps: u64,
    /// What happens after the warm-up.
    pub kind: ScheduleKind,
}

/// The shape of a schedule after its warm-up.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ScheduleKind {
    /// Stays at 1.
    Constant,
    /// Half a cosine from 1 to `final_factor` over `decay_steps` steps counted from the first
    /// step of the job, warm-up included; stays there afterwards. `None`: over the whole job.
    Cosine {
        /// How long the decay takes.
        decay_steps: Option<u64>,
        /// Where it ends.
        final_factor: f64,
    },
}

const COSINE: [Key; 2] = [
    Key::whole("decay_steps", 1, MAX_STEPS, "600")
        .or_nothing()
        .decides(Decides::Steps)
        .about("How long the decay takes, warm-up included; default: the whole job."),
    Key::number("final_factor", Included(0.0), Included(1.0), "0.0")
        .or_example()
        .decides(Decides::Steps)
        .about("The part of the learning rate that is left at the end."),
];

/// In a table: a decay over the whole job.
const WHOLE_JOB: &str = "all of them";

/// The section `[schedule]` of a job file.
#[must_use]
pub fn section() -> Section {
    let kind = Key::choice("kind", "schedule", &[], "\"constant\"").or_example();
    let kind = kind.decides(Decides::Steps);
    let warmup = Key::whole("warmup_steps", 0, MAX_STEPS, "0").or_example();
    let warmup = warmup.decides(Decides::Steps);
    let alternative = |name, keys| Alternative { name, keys };
    Section {
        name: "schedule",
        keys: vec![warmup.about("The learning rate rises over so many steps.")],
        choice: Some(Choice {
            key: kind.about("How the learning rate moves after the warm-up."),
            alternatives: vec![alternative("constant", &[]), alternative("cosine", &COSINE)],
        }),
    }
}

/// Has the table of a job say what follows from its other keys.
pub fn spell_out(table: &mut Table) {
    let key = "schedule.decay_steps";
    if table.get("schedule.kind") == Some("cosine") && table.get(key).is_none() {
        table.set(key, WHOLE_JOB, Decides::Steps);
    }
}

/// Where a decay over the whole job ends, as an identity has it; `None` for any other schedule.
pub(crate) fn end_of(spec: &ScheduleSpec, stop: StopSpec) -> Option<String> {
    match (spec.kind, stop) {
        (
            ScheduleKind::Cosine {
                decay_steps: None, ..
            },
            StopSpec::Steps(steps),
        ) => Some(format!("steps:{steps}")),
        (
            ScheduleKind::Cosine {
                decay_steps: None, ..
            },
            StopSpec::Epochs(epochs),
        ) => Some(format!("epochs:{epochs}")),
        _ => None,
    }
}

/// Refuses a warm-up that leaves the decay no step.
pub(crate) fn judge(spec: &ScheduleSpec, stop: StopSpec, resolved: &mut Resolved<'_>) {
    let ScheduleKind::Cosine { decay_steps, .. } = spec.kind else {
        return;
    };
    let steps = match stop {
        StopSpec::Steps(steps) => Some(steps),
        StopSpec::Epochs(_) => None,
    };
    let warmup = spec.warmup_steps;
    if let Some(end) = decay_steps.or(steps).filter(|end| *end <= warmup) {
        let message = format!("warmup_steps = {warmup} leaves no step for the decay");
        let expected = format!("expected fewer than the {end} that both take together");
        resolved.refuse("schedule.warmup_steps", format!("{message}; {expected}"));
    }
}

impl ScheduleSpec {
    /// The schedule of a job.
    ///
    /// # Errors
    /// Where the table lacks a key.
    pub fn of(table: &Table) -> Result<Self, TableError> {
        Ok(Self {
            warmup_steps: table.value("schedule.warmup_steps")?,
            kind: match table.text("schedule.kind")? {
                "constant" => ScheduleKind::Constant,
                "cosine" => ScheduleKind::Cosine {
                    decay_steps: match table.text("schedule.decay_steps")? {
                        WHOLE_JOB => None,
                        _ => table.optional("schedule.decay_steps")?,
                    },
                    final_factor: table.value("schedule.final_factor")?,
                },
                _ => return Err(table.unknown("schedule.kind", "a schedule of this build")),
            },
        })
    }
}

/// The factor of the learning rate in the step that turns state `step` into the next, in a job of
/// `total_steps`. Always finite and in `[0, 1]`.
///
/// A warm-up that is as long as the decay, or longer, leaves the decay no step: after the warm-up the
/// factor is `final_factor`.
#[must_use]
pub fn factor(spec: &ScheduleSpec, total_steps: u64, step: u64) -> f64 {
    let warmup = spec.warmup_steps;
    if step < warmup {
        return (step as f64 + 1.0) / (warmup as f64 + 1.0);
    }
    match spec.kind {
        ScheduleKind::Constant => 1.0,
        ScheduleKind::Cosine {
            decay_steps,
            final_factor,
        } => {
            let end = decay_steps.unwrap_or(total_steps);
            if step >= end {
                return final_factor;
            }
            // Here warmup <= step < end.
            let progress = (step - warmup) as f64 / (end - warmup) as f64;
            let cosine = 0.5 * (1.0 + libm::cos(std::f64::consts::PI * progress));
            final_factor + (1.0 - final_factor) * cosine
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cosine(warmup_steps: u64, decay_steps: Option<u64>, final_factor: f64) -> ScheduleSpec {
        ScheduleSpec {
            warmup_steps,
            kind: ScheduleKind::Cosine {
                decay_steps,
                final_factor,
            },
        }
    }

    #[test]
    fn warm_up_rises_linearly_and_ends_at_one() {
        let spec = ScheduleSpec {
            warmup_steps: 4,
            kind: ScheduleKind::Constant,
        };
        let factors: Vec<f64> = (0..6).map(|step| factor(&spec, 100, step)).collect();
        // The quotients themselves are correctly rounded.
        assert_eq!(
            factors,
            [1.0 / 5.0, 2.0 / 5.0, 3.0 / 5.0, 4.0 / 5.0, 1.0, 1.0]
        );
    }

    #[test]
    fn cosine_falls_from_one_to_its_final_factor() {
        let spec = cosine(10, None, 0.2);
        assert_eq!(factor(&spec, 110, 10), 1.0);
        // Half-way the cosine is 0, and a third of the way it is a half, to a few roundings.
        assert!((factor(&spec, 110, 60) - 0.6).abs() < 1e-15);
        assert!((factor(&cosine(0, Some(90), 0.0), 7, 30) - 0.75).abs() < 1e-15);
        assert_eq!(factor(&spec, 110, 110), 0.2);
        assert_eq!(factor(&spec, 110, u64::MAX), 0.2);
        for step in 10..109 {
            assert!(
                factor(&spec, 110, step) > factor(&spec, 110, step + 1),
                "step {step}"
            );
        }
    }

    #[test]
    fn every_schedule_gives_a_factor_between_zero_and_one() {
        for warmup in [0, 1, 50, 100, 101, u64::MAX] {
            for decay in [None, Some(1), Some(50), Some(u64::MAX)] {
                for step in [0, 1, 49, 50, 99, 100, 101, u64::MAX - 1, u64::MAX] {
                    let found = factor(&cosine(warmup, decay, 0.0), 100, step);
                    assert!(
                        (0.0..=1.0).contains(&found),
                        "{warmup} {decay:?} {step}: {found}"
                    );
                }
            }
        }
    }

    #[test]
    fn warm_up_as_long_as_the_job_leaves_the_decay_nothing() {
        let spec = cosine(100, None, 0.5);
        assert_eq!(factor(&spec, 100, 99), 100.0 / 101.0);
        assert_eq!(factor(&spec, 100, 100), 0.5);
        assert_eq!(factor(&cosine(200, Some(50), 0.5), 100, 200), 0.5);
    }
}
