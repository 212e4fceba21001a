//! Protobuf conversions for the revisions of a job.

use muster_cluster::ids::{History, Step};
use muster_cluster::state::Revision;

use super::error::BadMessage;
use super::spec::{job_from_proto, job_to_proto};
use crate::v1;

impl From<&Revision> for v1::Revision {
    fn from(revision: &Revision) -> Self {
        Self {
            job_spec: Some(job_to_proto(&revision.spec)),
            from_step: revision.from_step.0,
            history: revision.history.0,
            is_imported: revision.is_imported,
        }
    }
}

impl TryFrom<v1::Revision> for Revision {
    type Error = BadMessage;

    fn try_from(message: v1::Revision) -> Result<Self, BadMessage> {
        let spec = message.job_spec.ok_or(BadMessage::Missing("job_spec"))?;
        Ok(Self {
            spec: job_from_proto(spec)?,
            from_step: Step(message.from_step),
            history: History(message.history),
            is_imported: message.is_imported,
        })
    }
}
