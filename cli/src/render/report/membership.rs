//! Describes the changes to a job's ranks, without repeating what earlier lines have said.

use muster_client::reasons;
use muster_cluster::text::format_count;
use muster_runs::changes::split_reason;

/// The ranks of one submission, as far as they have been reported.
#[derive(Clone, Debug, Default)]
pub(super) struct Membership {
    /// The step from which the submission was reported to resume, until its ranks have started.
    resumed_step: Option<u64>,
    /// The history of the current world.
    history: u64,
    /// The number of ranks with which the current world started.
    num_ranks: u32,
    /// The highest number of ranks so far.
    pub(super) max_ranks: u32,
    /// For each rank that the current world has lost, the clause with which the next one says so.
    losses: Vec<String>,
}

impl Membership {
    pub(super) fn submitted_at(step: u64) -> Self {
        Self {
            resumed_step: Some(step),
            ..Self::default()
        }
    }

    /// Returns ranks that may be several, so that messages keep their numbers.
    pub(super) fn of_unknown_size() -> Self {
        Self {
            max_ranks: u32::MAX,
            ..Self::default()
        }
    }

    pub(super) fn record_loss(&mut self, rank: u32, worker: &str, reason: &str) {
        let clause = format!("rank {rank} on {worker} failed ({reason}); ");
        self.losses.push(clause);
    }

    /// Whether a new world consists of the survivors of a loss, and keeps their steps.
    pub(super) fn is_survivors(&self, history: u64, num_ranks: u32) -> bool {
        let num_before = num_ranks as usize + self.losses.len();
        !self.losses.is_empty() && history == self.history && num_before == self.num_ranks as usize
    }

    /// Records a new world, and returns its line if it needs one.
    pub(super) fn start_world(
        &mut self,
        history: u64,
        num_ranks: u32,
        reason: &str,
        shows_settings: bool,
    ) -> Option<String> {
        let next = Self {
            history,
            num_ranks,
            max_ranks: self.max_ranks.max(num_ranks),
            ..Self::default()
        };
        let previous = std::mem::replace(self, next);
        let (cause, settings) = split_reason(reason);
        let cause = reasons::without_program_settings(cause).map(|cause| {
            let text = previous.describe_change(cause, num_ranks);
            reasons::plain_for_ranks(&text, self.max_ranks)
        });
        let settings = settings.filter(|_| shows_settings);
        let parts: Vec<String> = cause.into_iter().chain(settings).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Describes the change from this world to one with `num_ranks`.
    fn describe_change(&self, cause: &str, num_ranks: u32) -> String {
        let ranks = format_count(num_ranks.into(), "rank");
        let (first, rest) = cause.split_at(cause.find("; ").unwrap_or(cause.len()));
        let resumed_step = first.strip_prefix("resuming from the checkpoint at step ");
        let resumed_step = resumed_step.and_then(|step| step.parse::<u64>().ok());
        if first == "job started" || resumed_step.is_some() && resumed_step == self.resumed_step {
            return format!("running on {ranks}{rest}");
        }
        let after_loss = (self.losses.iter()).find_map(|loss| cause.strip_prefix(loss.as_str()));
        let cause = after_loss.unwrap_or(cause);
        if num_ranks == self.num_ranks {
            cause.to_owned()
        } else {
            format!("{cause} (now {ranks})")
        }
    }
}
