//! The secrets of a job on its worker. They exist only in memory and in the environment of the
//! job's processes, where the next daemon finds them again.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;

use muster_cluster::job::arguments;
use muster_cluster::job::keys;
use muster_cluster::job::secrets::{is_secret, pieces};
use muster_proto::{convert, v1};
use tokio::process::Command;

use crate::limits::Limits;

/// The variable that lists the names of the secret variables, separated by commas.
const NAMES_ENV_VAR: &str = "MUSTER_RANK_SECRETS";

/// The start of the names under which other values that look like secrets are listed there.
const RECOGNIZED_PREFIX: &str = "MUSTER_RANK_SECRET_";

/// The minimum length of such a value. Shorter ones are common in other output.
const MIN_RECOGNIZED_BYTES: usize = 6;

/// The parts of an assignment that the worker needs to start its process.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobInputs {
    pub(crate) owner: String,
    pub(crate) secrets: Secrets,
    /// The values of the job's variables and arguments that look like secrets.
    pub(crate) recognized: Recognized,
    /// The reason why the coordinator could not deliver the secrets.
    pub(crate) secrets_error: Option<String>,
    pub(crate) limits: Limits,
    /// The indices of the process's GPUs after the first.
    pub(crate) extra_gpus: Vec<u32>,
    /// Whether the job must see no GPU.
    pub(crate) hides_gpus: bool,
}

impl JobInputs {
    /// Returns the inputs in an assignment, and removes the secrets from it.
    pub(crate) fn take_from(assignment: &mut v1::Assignment) -> Self {
        let owner = assignment.job_spec.as_ref().map(|job| job.owner.clone());
        let error = std::mem::take(&mut assignment.secrets_error);
        let resources = assignment
            .job_spec
            .as_ref()
            .and_then(|job| job.resources().cloned());
        let resources = resources.unwrap_or_default();
        Self {
            owner: owner.unwrap_or_default(),
            secrets: Secrets(std::mem::take(&mut assignment.secrets)),
            recognized: Recognized::in_assignment(assignment),
            secrets_error: Some(error).filter(|error| !error.is_empty()),
            limits: Limits {
                millicpus: resources.millicpus,
                memory_bytes: resources.memory_bytes,
            },
            extra_gpus: assignment.extra_gpus.clone(),
            hides_gpus: resources.gpus.is_some() && assignment.cuda.is_none(),
        }
    }
}

/// Values that were not declared as secrets, but look like them. `Debug` shows none.
#[derive(Clone, Default)]
pub(crate) struct Recognized(Vec<String>);

impl Recognized {
    fn in_assignment(assignment: &v1::Assignment) -> Self {
        let table = (assignment.job_spec.as_ref()).and_then(|job| job.table.clone());
        let table = table.map(convert::table_from_proto).unwrap_or_default();
        let command = table.strings(keys::program::COMMAND).unwrap_or_default();
        let mut values = arguments::secret_values(&command);
        values.extend(table.secret_variables().into_iter().map(|(_, value)| value));
        Self(values)
    }

    /// Adds those among this worker's variables that a job inherits, such as the key of a bucket.
    pub(crate) fn with_inherited(mut self, is_inherited: impl Fn(&str) -> bool) -> Self {
        for (name, value) in std::env::vars_os() {
            if let (Some(name), Some(value)) = (name.to_str(), value.to_str())
                && is_inherited(name)
                && is_secret(name, value)
            {
                self.0.push(value.to_owned());
            }
        }
        self
    }

    /// Adds the values to the secrets that are masked in a job's output.
    pub(crate) fn add_to(self, secrets: &mut Secrets) {
        let values = BTreeSet::from_iter(self.0.iter().flat_map(|secret| pieces(secret)));
        let values = (values.into_iter()).filter(|value| value.len() >= MIN_RECOGNIZED_BYTES);
        for (number, value) in values.enumerate() {
            let name = format!("{RECOGNIZED_PREFIX}{number}");
            secrets.0.insert(name, value.into());
        }
    }
}

impl fmt::Debug for Recognized {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Recognized").finish_non_exhaustive()
    }
}

/// Secret values by variable name. `Debug` shows only the names.
#[derive(Clone, Default)]
pub(crate) struct Secrets(pub(crate) BTreeMap<String, Vec<u8>>);

impl Secrets {
    /// Returns the secrets that a running process was started with.
    pub(crate) fn of_process(pid: u32) -> Self {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        Self::from_variables(|name| {
            let mut variables = environment.split(|byte| *byte == 0);
            let value = variables
                .find_map(|variable| variable.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
            value.map(<[u8]>::to_vec)
        })
    }

    /// Returns the secrets that this process was started with.
    pub(crate) fn of_current_process() -> Self {
        Self::from_variables(|name| Some(std::env::var_os(name)?.as_bytes().to_vec()))
    }

    fn from_variables(variable: impl Fn(&str) -> Option<Vec<u8>>) -> Self {
        let names = variable(NAMES_ENV_VAR).unwrap_or_default();
        let names = String::from_utf8_lossy(&names);
        let names = names.split_terminator(',');
        let secrets = names.filter_map(|name| Some((name.to_owned(), variable(name)?)));
        Self(secrets.collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the secrets to the environment of a new process.
    pub(crate) fn add_to(&self, command: &mut Command) {
        if self.is_empty() {
            return;
        }
        for (name, value) in &self.0 {
            command.env(name, OsStr::from_bytes(value));
        }
        let names: Vec<&str> = self.0.keys().map(String::as_str).collect();
        command.env(NAMES_ENV_VAR, names.join(","));
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_leave_the_assignment_and_stay_out_of_debug_output() {
        let mut assignment = v1::Assignment {
            secrets: [("KEY".to_owned(), b"value".to_vec())].into(),
            ..v1::Assignment::default()
        };
        let inputs = JobInputs::take_from(&mut assignment);
        assert_eq!(assignment, v1::Assignment::default());
        assert_eq!(inputs.secrets.0["KEY"], b"value");
        assert_eq!(format!("{:?}", inputs.secrets), r#"{"KEY"}"#);
    }
}
