//! Composes the message that explains why a new world replaces the previous one. Users see the
//! message as an event, so it states each fact once and names the step once.

use std::collections::BTreeMap;
use std::fmt;

use muster_cluster::ids::{RankId, Step, WorkerName};

/// The facts that go into the message.
pub(super) struct WorldReason<'a> {
    /// The reason why the previous world ended, as reported.
    pub(super) cause: &'a str,
    /// Whether a healthy world was ended to change its ranks or rebalance their work. `cause` then
    /// only announces the change, and the fields below describe its result.
    pub(super) is_planned: bool,
    /// The draining workers whose ranks have all left.
    pub(super) drained: Vec<&'a WorkerName>,
    /// The draining workers that still have a rank.
    pub(super) draining: Vec<&'a WorkerName>,
    /// The ranks that are excluded because of broken links.
    pub(super) disconnected: Vec<(RankId, &'a WorkerName)>,
    /// The worker of each rank that joins.
    pub(super) joined: Vec<&'a WorkerName>,
    /// The step at which the ranks resume; `None` if they restart a program from its beginning.
    pub(super) step: Option<Step>,
}

impl WorldReason<'_> {
    /// Returns the clause that gives the cause, or `None` if the list of joining ranks already
    /// explains the change.
    fn explanation(&self) -> Option<String> {
        let clause = |workers: &[&WorkerName], singular: &str, plural: &str| {
            let names: Vec<String> = count_by_worker(workers)
                .map(|(name, _)| name.to_string())
                .collect();
            let verb = if names.len() == 1 { singular } else { plural };
            format!("{} {verb} drained", list(&names))
        };
        if self.is_planned && !self.drained.is_empty() {
            Some(clause(&self.drained, "was", "were"))
        } else if !self.is_planned || self.joined.is_empty() {
            Some(self.cause.to_owned())
        } else if !self.draining.is_empty() {
            Some(clause(&self.draining, "is being", "are being"))
        } else {
            None
        }
    }
}

impl fmt::Display for WorldReason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(explanation) = self.explanation() {
            write!(f, "{explanation}; ")?;
        }
        for (rank, worker) in &self.disconnected {
            write!(
                f,
                "removed rank {rank} on {worker}, which some ranks cannot reach; "
            )?;
        }
        let joined = count_by_worker(&self.joined).map(|(name, num_ranks)| match num_ranks {
            1 => name.to_string(),
            _ => format!("{name} ({num_ranks} ranks)"),
        });
        let joined = list(&joined.collect::<Vec<_>>());
        match (self.step, joined.is_empty()) {
            (Some(step), true) => write!(f, "resuming at step {step}"),
            (Some(step), false) => write!(f, "{joined} joined at step {step}"),
            (None, true) => write!(f, "restarting all ranks"),
            (None, false) => write!(f, "{joined} joined; restarting all ranks"),
        }
    }
}

/// Returns each worker once, ordered by name, with its number of occurrences.
fn count_by_worker<'a>(
    workers: &[&'a WorkerName],
) -> impl Iterator<Item = (&'a WorkerName, usize)> {
    let mut counts = BTreeMap::new();
    for worker in workers {
        *counts.entry(*worker).or_default() += 1;
    }
    counts.into_iter()
}

/// Formats `a`, `a and b` or `a, b and c`.
fn list(names: &[String]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::worker;

    #[test]
    fn reason_states_each_fact_once() {
        let [a, b, c] = ["a", "b", "c"].map(worker);
        let text = |is_planned, drained: &[_], joined: &[_]| {
            let reason = WorldReason {
                cause: "CAUSE",
                is_planned,
                drained: drained.to_vec(),
                draining: Vec::new(),
                disconnected: Vec::new(),
                joined: joined.to_vec(),
                step: Some(Step(116)),
            };
            reason.to_string()
        };
        assert_eq!(text(true, &[], &[&a]), "a joined at step 116");
        assert_eq!(text(true, &[], &[&b, &a]), "a and b joined at step 116");
        assert_eq!(
            text(true, &[], &[&a, &b, &c, &b]),
            "a, b (2 ranks) and c joined at step 116"
        );
        assert_eq!(
            text(true, &[&a, &a], &[]),
            "a was drained; resuming at step 116"
        );
        assert_eq!(
            text(true, &[&a, &b], &[&c]),
            "a and b were drained; c joined at step 116"
        );
        assert_eq!(text(true, &[], &[]), "CAUSE; resuming at step 116");
        assert_eq!(text(false, &[], &[&a]), "CAUSE; a joined at step 116");
    }
}
