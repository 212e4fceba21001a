//! The secrets of a job on its worker. They exist only in memory and in the environment of the
//! job's processes, where the next daemon finds them again.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;

use muster_proto::v1;
use tokio::process::Command;

use crate::limits::Limits;

/// The variable that lists the names of the secret variables, separated by commas.
const NAMES_ENV_VAR: &str = "MUSTER_RANK_SECRETS";

/// The parts of an assignment that the worker needs to start its process.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobInputs {
    pub(crate) owner: String,
    pub(crate) secrets: Secrets,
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
