//! The jobs of arrays that were removed although they had not completed. An array is only the set of
//! its jobs, so without this record, removing a failed one would make the array successful.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::JobName;
use muster_cluster::job::JobSpec;
use muster_proto::convert::{self, BadMessage};
use muster_proto::v1;

/// An array's owner and name.
type Array = (String, JobName);

/// The names of such jobs by array. No set is empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovedFailures(BTreeMap<Array, BTreeSet<JobName>>);

impl RemovedFailures {
    /// Records a removed job, if it belongs to an array.
    pub(crate) fn insert(&mut self, spec: &JobSpec) {
        if let Some(array) = array_of(spec) {
            self.0.entry(array).or_default().insert(spec.name.base());
        }
    }

    /// Forgets the failure of a job that has been submitted again.
    pub(crate) fn on_submitted(&mut self, spec: &JobSpec) {
        if let Some(array) = array_of(spec)
            && let Some(jobs) = self.0.get_mut(&array)
            && jobs.remove(&spec.name.base())
            && jobs.is_empty()
        {
            self.0.remove(&array);
        }
    }

    /// Returns one such job of the array that `spec` belongs to.
    pub(crate) fn first_beside(&self, spec: &JobSpec) -> Option<&JobName> {
        self.0.get(&array_of(spec)?)?.first()
    }

    /// Keeps the arrays for whose owner and name `exists` returns true.
    pub(crate) fn retain_arrays(&mut self, exists: impl Fn(&str, &JobName) -> bool) {
        self.0.retain(|(owner, array), _| exists(owner, array));
    }

    pub(crate) fn to_proto(&self) -> Vec<v1::RemovedFailures> {
        let arrays = self.0.iter();
        let messages = arrays.map(|((owner, array), jobs)| v1::RemovedFailures {
            owner: owner.clone(),
            array: array.to_string(),
            jobs: jobs.iter().map(ToString::to_string).collect(),
        });
        messages.collect()
    }

    pub(crate) fn from_proto(messages: &[v1::RemovedFailures]) -> Result<Self, BadMessage> {
        let mut arrays = BTreeMap::new();
        for message in messages {
            let array = (message.owner.clone(), convert::job_name(&message.array)?);
            let jobs = message.jobs.iter().map(|job| convert::job_name(job));
            arrays.insert(array, jobs.collect::<Result<_, _>>()?);
        }
        Ok(Self(arrays))
    }
}

fn array_of(spec: &JobSpec) -> Option<Array> {
    let array = spec.queue.array.clone()?;
    Some((spec.owner.clone(), array))
}
