//! Builds a virtual environment with uv.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Instant;

use muster_program::jobs::ProgramSpec;
use muster_program::keeper::{ExitReason, is_python};
use muster_program::launch::Launch;
use muster_program::requirements::{MUSTER_DISTRIBUTION, Requirements};
use muster_rank_engine::RankError;

use crate::setup_tool;

/// Returns the interpreter that the command names, unless it leaves the choice to uv.
pub(super) fn requested_python(program: &ProgramSpec) -> Option<&str> {
    let first = program.command.first()?.as_str();
    Some(first)
        .filter(|first| is_python(Path::new(first)) && !["python", "python3"].contains(first))
}

/// Creates an environment in the empty folder `environment`, and installs the requirements.
pub(super) fn run(
    program: &ProgramSpec,
    requirements: &Requirements,
    environment: &Path,
) -> Result<(), RankError> {
    let file = requirements.file.display();
    let start = Instant::now();
    let _ = writeln!(io::stderr(), "installing {file} with uv");
    let folder = environment.display().to_string();
    let mut variables = program.variables.clone();
    variables.extend([
        // Container images often set this.
        ("UV_SYSTEM_PYTHON".to_owned(), "0".to_owned()),
        ("UV_PROJECT_ENVIRONMENT".to_owned(), folder.clone()),
    ]);
    let uv = |arguments: Vec<String>| {
        run_uv(Launch {
            command: [words(&["uv", "--color=never"]), arguments].concat(),
            folder: requirements.folder.clone(),
            variables: variables.clone(),
            plan: None,
        })
    };
    let python = requested_python(program).map(|python| format!("--python={python}"));
    if requirements.is_locked {
        uv(sync_arguments(requirements)
            .into_iter()
            .chain(python)
            .collect())?;
    } else {
        uv(words(&["venv", "--quiet", &folder])
            .into_iter()
            .chain(python)
            .collect())?;
        let excludes = environment.join("excludes.txt");
        std::fs::write(&excludes, MUSTER_DISTRIBUTION).map_err(|error| {
            RankError::HostUnusable(format!("cannot write {}: {error}", excludes.display()))
        })?;
        uv(install_arguments(requirements, &folder))?;
    }
    let seconds = start.elapsed().as_secs_f64();
    let _ = writeln!(io::stderr(), "installed {file} in {seconds:.1} s");
    Ok(())
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

/// Returns the arguments that install exactly the versions in `uv.lock`, and never change it.
fn sync_arguments(requirements: &Requirements) -> Vec<String> {
    let mut arguments = words(&["sync", "--frozen", "--no-dev", "--editable"]);
    arguments.push(format!("--no-install-package={MUSTER_DISTRIBUTION}"));
    arguments.extend(reinstall_arguments(requirements));
    arguments
}

fn install_arguments(requirements: &Requirements, environment: &str) -> Vec<String> {
    let mut arguments = words(&["pip", "install"]);
    arguments.extend([
        format!("--python={environment}/bin/python"),
        format!("--excludes={environment}/excludes.txt"),
        format!("--requirements={}", requirements.file.display()),
    ]);
    let packages = requirements.local_packages.iter();
    arguments.extend(packages.map(|folder| format!("--editable={}", folder.display())));
    arguments.extend(reinstall_arguments(requirements));
    arguments
}

/// uv's own cache would otherwise supply the old contents of a wheel that was rebuilt under the
/// same name.
fn reinstall_arguments(requirements: &Requirements) -> impl Iterator<Item = String> {
    let names = requirements.local_archives.iter();
    names.map(|name| format!("--reinstall-package={name}"))
}

fn run_uv(launch: Launch) -> Result<(), RankError> {
    let (exit_reason, output) = setup_tool::run(launch)?;
    match exit_reason {
        ExitReason::Code(0) => Ok(()),
        ExitReason::Code(code) => Err(RankError::Failed(format!(
            "cannot install program.requirements: uv exited with code {code}: {output}"
        ))),
        ExitReason::Signal(signal) => Err(RankError::Fault(format!(
            "uv was killed by signal {signal} while it installed program.requirements"
        ))),
        ExitReason::NotStarted(reason) => Err(RankError::HostUnusable(format!(
            "program.requirements needs uv on the worker's PATH; install it with `pip install uv`: \
             {reason}"
        ))),
    }
}
