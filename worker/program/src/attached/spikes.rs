//! Runs the spike detector for an attached program.

use std::io;

use muster_cluster::job::JobSpec;
use muster_trainer::Error;
use muster_trainer::spike::SkipPolicy;

use super::ProgramTrainer;
use super::wire::{Hello, Reply, Request};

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

    /// Reads the program's next request, and answers any query that precedes it.
    pub(super) fn read_request(&mut self) -> io::Result<Request> {
        let stream = self.process.stream();
        let version = self.hello.version;
        loop {
            let request = Request::read(stream, version)?;
            let Some(query) = &request.status.query else {
                return Ok(request);
            };
            let answer = serde_json::to_vec(&self.skip_policy.answer(query))?;
            Reply::Continue.write(version, self.is_rank_zero, answer, stream)?;
        }
    }
}
