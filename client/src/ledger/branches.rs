//! Checks a job's rewinds and its fork against the worlds in its ledger.

use muster_cluster::state::BranchRecord;
use muster_proto::v1;

/// Checks that the first world after a branch has recorded it, and has not started later.
pub(super) fn error(record: &v1::BranchRecord, ledger: &v1::LedgerReply) -> Option<String> {
    let BranchRecord {
        branch, history, ..
    } = match BranchRecord::try_from(record.clone()) {
        Ok(record) => record,
        Err(error) => return Some(format!("history {}: {error}", record.history)),
    };
    let world = ledger.worlds.iter().find(|it| it.history >= history.0)?;
    let text = branch.ledger_text();
    let generation = world.generation;
    if world.reason.split("; ").all(|part| part != text) {
        return Some(format!(
            "the job was {text}, but generation {generation} does not record that"
        ));
    }
    let first_step = world.first_step;
    (world.history == history.0 && first_step > branch.from_step.0).then(|| {
        format!("the job was {text}, but generation {generation} starts at step {first_step}")
    })
}
