//! The files that were uploaded for a job. Its table names each by its hash, under the job key that
//! has the file's path on the submitter's machine.

use std::collections::BTreeMap;

use super::{Affects, Error, JobSpec};

pub(crate) const PREFIX: &str = "input.";

const MAX_INPUTS: usize = 16;

impl JobSpec {
    /// Returns the BLAKE3 hash, in hex, of the file that was uploaded for a job key.
    #[must_use]
    pub fn input(&self, key: impl AsRef<str>) -> Option<&str> {
        self.table().get([PREFIX, key.as_ref()].concat())
    }

    /// Iterates over the hashes of all uploaded files.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        let inputs = self.table().iter();
        let inputs = inputs.filter(|(key, _)| key.starts_with(PREFIX));
        inputs.map(|(_, entry)| entry.text.as_str())
    }

    /// Adds uploaded files, by job key. They do not change the job's identity.
    ///
    /// # Errors
    /// Returns an error if there are too many, or if a value is not a hash.
    pub fn with_inputs(mut self, inputs: &BTreeMap<String, String>) -> Result<Self, Error> {
        let is_valid = |(key, hash): (&String, &String)| {
            key.len() <= 64 && blake3::Hash::from_hex(hash).is_ok()
        };
        if inputs.len() > MAX_INPUTS || !inputs.iter().all(is_valid) {
            let message =
                format!("expected at most {MAX_INPUTS} job keys, each with a BLAKE3 hash");
            return Err(Error::new("the job's inputs", message));
        }
        for (key, hash) in inputs {
            let key = format!("{PREFIX}{key}");
            self.work.table.set(&key, hash, Affects::Nothing);
        }
        Ok(self)
    }
}
