//! `muster sandbox`, and the options of the commands that run a program in a sandbox.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_runs::sandbox::enter::enter;
use muster_runs::sandbox::folders;

use crate::failure::{Failure, Outcome};
use crate::render::output::print_verbatim;

/// The options of a command that runs a program in a sandbox.
#[derive(Debug, Args)]
pub(crate) struct SandboxOptions {
    /// Let the program change the files in this folder (repeatable)
    #[arg(long, value_name = "FOLDER")]
    writable: Vec<PathBuf>,
}

impl SandboxOptions {
    /// Creates the folders of `--writable`, and returns their absolute paths.
    pub(crate) fn writable_folders(&self) -> Result<Vec<PathBuf>, Failure> {
        let create = |folder: &PathBuf| {
            folders::create(folder).map_err(|error| {
                let folder = folder.display();
                Failure::bad_input(format!("--writable {folder}: {error}; name a folder"))
            })
        };
        self.writable.iter().map(create).collect()
    }
}

#[derive(Debug, Args)]
pub(crate) struct Enter {
    /// The sandbox's folder
    folder: PathBuf,
    /// The Muster command. Without one, print the overlays that can be mounted
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl Enter {
    pub(crate) fn run(self) -> Outcome {
        self.enter()
            .map_err(|error| Failure::failed(format!("cannot enter the sandbox: {error}")))?;
        Ok(ExitCode::SUCCESS)
    }

    fn enter(&self) -> io::Result<()> {
        let overlays = enter(&self.folder, &self.command)?;
        print_verbatim([serde_json::to_string(&overlays)?]);
        Ok(())
    }
}
