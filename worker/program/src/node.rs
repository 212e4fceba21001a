//! The settings that `muster run` gives to the ranks on its own node. They are not part of the job,
//! because nodes may differ in their paths and options. A rank inherits them from its worker, in an
//! environment variable.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::environment::VISIBLE_GPUS_ENV_VAR;
use crate::jobs::ProgramSpec;
use crate::log_files::LogFiles;

/// The environment variable that holds a [`Node`], as JSON.
const NODE_ENV_VAR: &str = "MUSTER_NODE";

/// The text in a program's arguments that is replaced by its local rank.
pub const LOCAL_RANK_MACRO: &str = "${local_rank}";

/// The settings of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node rank, if each node has its own launcher. It distinguishes several launchers on one
    /// machine.
    pub index: Option<u32>,
    /// The program and its arguments on this node.
    pub command: Vec<String>,
    /// The working directory on this node.
    pub folder: PathBuf,
    /// `OMP_NUM_THREADS` for a torchrun script; `None` leaves the variable as it is.
    pub threads: Option<u32>,
    /// `TORCHELASTIC_RUN_ID`; `None` selects the job's name.
    pub run_id: Option<String>,
    /// `ROLE_NAME`; `None` selects `default`.
    pub role: Option<String>,
    /// The files that a torchrun script's output is written to.
    pub log_files: Option<LogFiles>,
    /// The file to which a program writes its [`crate::launch::relaunch::KindReport`].
    pub shards_file: Option<PathBuf>,
    /// Whether the program must see no GPU.
    #[serde(default)]
    pub hides_gpus: bool,
    /// This node's own input record, in case it does not share the job's directory.
    #[serde(default)]
    pub input_record: Option<PathBuf>,
}

impl Node {
    /// Returns the environment variable that passes these settings to a worker's ranks.
    ///
    /// # Errors
    /// Returns an error if a path is not UTF-8.
    pub fn to_variable(&self) -> std::io::Result<(String, String)> {
        Ok((NODE_ENV_VAR.to_owned(), serde_json::to_string(self)?))
    }

    /// Returns the settings in this process's environment, if any.
    ///
    /// # Errors
    /// Returns a message if the variable is invalid.
    pub fn from_env() -> Result<Option<Self>, String> {
        let text = std::env::var(NODE_ENV_VAR).unwrap_or_default();
        if text.is_empty() {
            return Ok(None);
        }
        serde_json::from_str(&text).map_err(|error| format!("{NODE_ENV_VAR} is invalid: {error}"))
    }

    /// Replaces the job's command and directory with those of this node.
    pub fn apply_to(&self, program: &mut ProgramSpec) {
        program.command.clone_from(&self.command);
        program.folder.clone_from(&self.folder);
        // Any job that the program itself launches must not inherit the settings.
        let cleared = (NODE_ENV_VAR.to_owned(), String::new());
        program.variables.push(cleared);
        if let Some(file) = &self.shards_file {
            program.plan.relaunch_file = Some(file.clone());
        }
        let records = &mut program.plan.record.folders;
        records.extend(self.input_record.clone());
        if self.hides_gpus {
            let no_gpus = (VISIBLE_GPUS_ENV_VAR.to_owned(), String::new());
            program.variables.push(no_gpus);
            program.plan.gpus = Some(String::new());
        }
    }
}
