//! Learning rate schedules: linear warmup followed by a constant rate or cosine decay. Computed in
//! f64 with `libm`, which is bitwise identical on every machine.

use muster_cluster::job::spec::StopSpec;
use muster_cluster::job::{Affects, Alternative, Choice, Resolved, Section, Table, TableError};

use crate::keys::schedule as keys;

/// A schedule, which multiplies the learning rate by a factor that depends only on the step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScheduleSpec {
    /// The number of steps over which the factor rises linearly from `1/(warmup_steps+1)`.
    pub warmup_steps: u64,
    /// The schedule after warmup.
    pub kind: ScheduleKind,
}

/// The shape of a schedule after warmup.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ScheduleKind {
    /// The factor stays at 1.
    Constant,
    /// Cosine decay from 1 to `final_factor`, which is then held constant.
    Cosine {
        /// The step at which the decay ends, counted from the start of the job including warmup.
        /// `None` means the end of the job.
        decay_steps: Option<u64>,
        /// The factor at the end of the decay.
        final_factor: f64,
    },
}

/// The stored value of `decay_steps` for a decay that spans the whole job.
const WHOLE_JOB: &str = "all of them";

/// Returns the schema of the `[schedule]` section of a job file.
#[must_use]
pub fn section() -> Section {
    let alternative = |name, keys| Alternative { name, keys };
    Section {
        name: "schedule",
        keys: keys::COMMON_KEYS.to_vec(),
        choice: Some(Choice {
            key: keys::KIND.key,
            alternatives: vec![
                alternative("constant", &[]),
                alternative("cosine", keys::COSINE_KEYS),
            ],
        }),
    }
}

/// Sets `decay_steps` to the whole job if a cosine schedule does not specify it.
pub fn add_implied_keys(table: &mut Table) {
    let key = keys::DECAY_STEPS;
    if table.get(keys::KIND) == Some("cosine") && table.get(key).is_none() {
        table.set(key, WHOLE_JOB, Affects::Steps);
    }
}

/// Returns the job's length as a string if the decay spans the whole job, and `None` otherwise. The
/// string goes into the fingerprint of the settings that affect results.
pub(crate) fn decay_end(spec: &ScheduleSpec, stop: StopSpec) -> Option<String> {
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

/// Rejects a warmup that leaves no steps for the decay.
pub(crate) fn validate(spec: &ScheduleSpec, stop: StopSpec, resolved: &mut Resolved<'_>) {
    let ScheduleKind::Cosine { decay_steps, .. } = spec.kind else {
        return;
    };
    let steps = match stop {
        StopSpec::Steps(steps) => Some(steps),
        StopSpec::Epochs(_) => None,
    };
    let warmup = spec.warmup_steps;
    if let Some(end) = decay_steps.or(steps).filter(|end| *end <= warmup) {
        let message = format!("warmup_steps = {warmup} leaves no steps for the decay");
        let expected =
            format!("expected fewer than {end}, the combined length of warmup and decay");
        resolved.refuse(keys::WARMUP_STEPS, format!("{message}; {expected}"));
    }
}

impl ScheduleSpec {
    /// Reads the schedule from a job's settings.
    ///
    /// # Errors
    /// Returns an error if a key is missing or invalid.
    pub fn from_table(table: &Table) -> Result<Self, TableError> {
        Ok(Self {
            warmup_steps: table.value(keys::WARMUP_STEPS)?,
            kind: match table.text(keys::KIND)? {
                "constant" => ScheduleKind::Constant,
                "cosine" => ScheduleKind::Cosine {
                    decay_steps: match table.text(keys::DECAY_STEPS)? {
                        WHOLE_JOB => None,
                        _ => table.optional(keys::DECAY_STEPS)?,
                    },
                    final_factor: table.value(keys::FINAL_FACTOR)?,
                },
                _ => {
                    return Err(table.unknown(keys::KIND, "a schedule supported by this build"));
                }
            },
        })
    }
}

/// Returns the learning rate factor for the step that follows `step` completed steps, in a job of
/// `total_steps`. Always in `[0, 1]`.
///
/// If the warmup is at least as long as the decay, the factor jumps to `final_factor` after warmup.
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
    fn warmup_rises_linearly_and_ends_at_one() {
        let spec = ScheduleSpec {
            warmup_steps: 4,
            kind: ScheduleKind::Constant,
        };
        let factors: Vec<f64> = (0..6).map(|step| factor(&spec, 100, step)).collect();
        // Division is correctly rounded, so the comparison is exact.
        assert_eq!(
            factors,
            [1.0 / 5.0, 2.0 / 5.0, 3.0 / 5.0, 4.0 / 5.0, 1.0, 1.0]
        );
    }

    #[test]
    fn cosine_falls_from_one_to_its_final_factor() {
        let spec = cosine(10, None, 0.2);
        assert_eq!(factor(&spec, 110, 10), 1.0);
        // The cosine is 0 halfway and 0.5 a third of the way, up to rounding.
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
                    let actual = factor(&cosine(warmup, decay, 0.0), 100, step);
                    assert!(
                        (0.0..=1.0).contains(&actual),
                        "{warmup} {decay:?} {step}: {actual}"
                    );
                }
            }
        }
    }

    #[test]
    fn warmup_as_long_as_the_job_skips_the_decay() {
        let spec = cosine(100, None, 0.5);
        assert_eq!(factor(&spec, 100, 99), 100.0 / 101.0);
        assert_eq!(factor(&spec, 100, 100), 0.5);
        assert_eq!(factor(&cosine(200, Some(50), 0.5), 100, 200), 0.5);
    }
}
