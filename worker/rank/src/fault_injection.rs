//! Fault injection that simulates a device computing wrong results. It is used to test audits,
//! which compute a shard twice and compare the gradients. It is inactive unless `MUSTER_TEST_FLAW`
//! is set.
//!
//! `MUSTER_TEST_FLAW=process:step:once` flips a bit in the first audited gradient that `process`
//! computes at `step` or later. With `lasting` instead of `once`, all later audited gradients are
//! corrupted too.

use muster_trainer::{DeviceError, Vector};

/// Flips bits in this process's gradients when a test requests it.
#[derive(Debug, Default)]
pub(crate) struct FaultInjector {
    /// The first step whose gradients may be corrupted, or `None` if no fault is pending.
    from_step: Option<u64>,
    is_permanent: bool,
}

impl FaultInjector {
    /// Reads the fault for this process from the environment.
    pub(crate) fn for_process(process: u64) -> Self {
        let text = std::env::var("MUSTER_TEST_FLAW").unwrap_or_default();
        Self::parse(&text, process).unwrap_or_default()
    }

    fn parse(text: &str, process: u64) -> Option<Self> {
        let (target, rest) = text.split_once(':')?;
        let (step, mode) = rest.split_once(':')?;
        let is_permanent = match mode {
            "once" => false,
            "lasting" => true,
            _ => return None,
        };
        let from_step = Some(step.parse().ok()?);
        (target.parse() == Ok(process)).then_some(Self {
            from_step,
            is_permanent,
        })
    }

    /// Corrupts the gradient of an audited shard of `step` if a fault is due.
    pub(crate) fn corrupt(&mut self, step: u64, values: &mut Vector) -> Result<(), DeviceError> {
        if self.from_step.is_some_and(|from| step >= from) && !values.is_empty() {
            let first = values.part(0..1)?[0];
            values.set_part(0, &[f32::from_bits(first.to_bits() ^ 1)]);
            if !self.is_permanent {
                self.from_step = None;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_targets_one_process_from_a_given_step_once_or_permanently() {
        let injected = |text: &str, process: u64| {
            let mut injector = FaultInjector::parse(text, process).unwrap_or_default();
            let mut is_injected = |step| {
                let mut values = Vector::Host(vec![1.0, 2.0]);
                injector
                    .corrupt(step, &mut values)
                    .expect("the vector is on the host");
                let values = values.into_host().expect("the vector is on the host");
                assert_eq!(values[1], 2.0);
                values[0] != 1.0
            };
            [2, 3, 3, 9].map(&mut is_injected)
        };
        assert_eq!(injected("2:3:once", 2), [false, true, false, false]);
        assert_eq!(injected("2:3:lasting", 2), [false, true, true, true]);
        for (text, process) in [
            ("2:3:once", 1),
            ("", 2),
            ("2:3", 2),
            ("2:x:once", 2),
            ("2:3:often", 2),
        ] {
            assert_eq!(injected(text, process), [false; 4], "{text}");
        }
    }
}
