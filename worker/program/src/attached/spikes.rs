//! The settings of the spike detector for an attached program.

use muster_cluster::job::JobSpec;
use muster_training::Error;
use muster_training::spike::SkipPolicy;

use super::ProgramTrainer;
use super::wire::Hello;

impl ProgramTrainer {
    /// Returns the job's policy, or an error if the program would ignore it.
    pub(super) fn read_skip_policy(spec: &JobSpec, hello: &Hello) -> Result<SkipPolicy, Error> {
        let policy = SkipPolicy::from_table(&spec.work.table);
        let policy = policy.map_err(|error| Error::Incompatible(error.to_string()))?;
        if !hello.can_skip && policy != SkipPolicy::default() {
            let message = "the Python package is too old for train.on_spike and train.skip_steps; \
                           install the same version as the muster command";
            return Err(Error::Incompatible(message.to_owned()));
        }
        Ok(policy)
    }
}
