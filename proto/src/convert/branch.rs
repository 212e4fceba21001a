//! Protobuf conversions for rewinds and forks.

use muster_cluster::ids::{FolderId, History, Step};
use muster_cluster::state::{Branch, BranchRecord};

use super::error::BadMessage;
use super::values::job_name;
use crate::v1;

impl From<&Branch> for v1::Branch {
    fn from(branch: &Branch) -> Self {
        Self {
            parent: branch
                .parent
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            step: branch.step.0,
            from_step: branch.from_step.0,
            history: branch.history.0,
        }
    }
}

impl TryFrom<v1::Branch> for Branch {
    type Error = BadMessage;

    fn try_from(message: v1::Branch) -> Result<Self, BadMessage> {
        let parent = Some(message.parent.as_str()).filter(|name| !name.is_empty());
        Ok(Self {
            parent: parent.map(job_name).transpose()?,
            step: Step(message.step),
            from_step: Step(message.from_step),
            history: History(message.history),
        })
    }
}

impl From<&BranchRecord> for v1::BranchRecord {
    fn from(record: &BranchRecord) -> Self {
        Self {
            branch: Some((&record.branch).into()),
            history: record.history.0,
            left_folder: record.left_folder.map(|id| id.0),
            abandoned: record.abandoned.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::BranchRecord> for BranchRecord {
    type Error = BadMessage;

    fn try_from(message: v1::BranchRecord) -> Result<Self, BadMessage> {
        Ok(Self {
            branch: message
                .branch
                .ok_or(BadMessage::Missing("branch"))?
                .try_into()?,
            history: History(message.history),
            left_folder: message.left_folder.map(FolderId),
            abandoned: message.abandoned.into_iter().map(Into::into).collect(),
        })
    }
}

/// Reads the rewind or fork of a submission, if it has one.
///
/// # Errors
/// Returns an error if the parent's name is invalid.
pub fn branch_of(submit: &v1::Submit) -> Result<Option<Box<Branch>>, BadMessage> {
    let branch = submit.branch.clone().map(Branch::try_from).transpose()?;
    Ok(branch.map(Box::new))
}
