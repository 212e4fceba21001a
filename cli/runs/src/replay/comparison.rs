//! Compares recomputed steps with a job's records.

use muster_proto::v1;
use muster_rank::replay::StepResult;

use crate::job_record::StepRecord;

/// The results of a replay.
#[derive(Debug, Default)]
pub struct Replayed {
    /// The step of the checkpoint, or 0 for the initial state.
    pub first_step: u64,
    /// The last step that was computed.
    pub last: Option<StepResult>,
    /// The number of steps whose samples and gradient were compared.
    pub num_by_digest: u64,
    /// The number of steps without digests, whose loss was compared instead.
    pub num_by_loss: u64,
    /// The first step that differs from its record, and a sentence about it.
    pub differing_step: Option<u64>,
    pub difference: Option<String>,
    /// The first step with other samples, which rounding cannot explain.
    pub differing_samples_step: Option<u64>,
    /// The reason why only the samples have to match.
    pub inexact_reason: Option<String>,
    /// The sample indices of the requested step, by shard.
    pub samples: Vec<Vec<u64>>,
    /// The checkpoint that was written on request.
    pub checkpoint: Option<v1::Manifest>,
}

impl Replayed {
    /// Adds the next step.
    pub(super) fn compare(&mut self, result: StepResult, record: Option<&StepRecord>) {
        let subject = record.and_then(|record| self.find_difference(&result, record));
        if let Some(subject) = subject.filter(|_| self.difference.is_none()) {
            let step = result.step;
            self.differing_step = Some(step);
            self.difference = Some(format!("step {step} differs from the job in its {subject}"));
        }
        self.last = Some(result);
    }

    fn find_difference(&mut self, result: &StepResult, record: &StepRecord) -> Option<String> {
        let gradient = (record.gradient.as_ref()).filter(|_| !result.grad_digest.is_empty());
        let Some((gradient, samples)) = gradient.zip(record.samples.as_ref()) else {
            let loss = result.loss?;
            let recorded = Some(record.loss).filter(|loss| !loss.is_nan())?;
            self.num_by_loss += 1;
            return (loss != recorded).then(|| format!("loss ({loss} instead of {recorded})"));
        };
        self.num_by_digest += 1;
        if *samples != result.sample_digest {
            self.differing_samples_step.get_or_insert(result.step);
            return Some("samples".to_owned());
        }
        (*gradient != result.grad_digest).then(|| "gradient".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_difference_is_kept_and_only_recorded_values_count() {
        let with_digests = |gradient: &str, samples: &str| StepRecord {
            gradient: Some(gradient.to_owned()),
            samples: Some(samples.to_owned()),
            ..StepRecord::default()
        };
        let records = [
            None,
            Some(StepRecord::default()),
            Some(with_digests("g", "s")),
            Some(with_digests("other", "s")),
            Some(with_digests("g", "other")),
        ];
        let mut replayed = Replayed::default();
        for (step, record) in (1..).zip(records) {
            let result = StepResult {
                step,
                loss: Some(0.0),
                grad_digest: "g".to_owned(),
                sample_digest: "s".to_owned(),
                total_steps: 5,
            };
            replayed.compare(result, record.as_ref());
        }
        assert_eq!((replayed.num_by_digest, replayed.num_by_loss), (3, 1));
        assert_eq!(replayed.differing_step, Some(4));
        assert_eq!(replayed.differing_samples_step, Some(5));
    }
}
