//! The command that the ranks run, and the job name derived from it.

use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use muster_program::keeper::is_python;

use crate::failure::Failure;

/// The interpretation of the first word of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProgramKind {
    /// A Python script if it is a `.py` file that cannot be executed, and otherwise an executable.
    Detect,
    Executable,
    Script,
    Module,
}

/// The source of a job's Python and its installed programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Environment {
    Machine,
    Requirements,
    Image,
}

/// Returns the command to execute, after checking that its program exists or may be installed.
pub(crate) fn resolve_command(
    command_line: &[String],
    kind: ProgramKind,
    folder: &Path,
    environment: Environment,
) -> Result<Vec<String>, Failure> {
    let program = command_line[0].as_str();
    let file = folder.join(program);
    let is_script = Path::new(program)
        .extension()
        .is_some_and(|extension| extension == "py")
        && file.is_file()
        && !(program.contains('/') && has_interpreter_line(&file));
    let python = || match environment {
        Environment::Machine => python(folder),
        Environment::Requirements | Environment::Image => Ok("python".to_owned()),
    };
    let is_plain_name = !program.contains(['/', '.']);
    let may_be_installed = match environment {
        Environment::Machine => false,
        Environment::Requirements => is_plain_name,
        Environment::Image => {
            is_plain_name || program.starts_with('/') || is_python(Path::new(program))
        }
    };
    let is_found = may_be_installed || find(program, folder).is_some();
    let prefix = match kind {
        ProgramKind::Module => vec![python()?, "-m".to_owned()],
        ProgramKind::Script if file.is_file() => vec![python()?],
        ProgramKind::Detect if is_script => vec![python()?],
        _ if kind != ProgramKind::Script && is_found => Vec::new(),
        _ => {
            let hint = if file.is_file() {
                format!("; use ./{program}, or run it with an interpreter")
            } else {
                String::new()
            };
            return Err(Failure::bad_input(format!(
                "{program}: program not found{hint}"
            )));
        }
    };
    Ok([&prefix, command_line].concat())
}

/// Whether a file is an executable that starts with `#!`.
fn has_interpreter_line(file: &Path) -> bool {
    let mut start = [0; 2];
    let read = std::fs::File::open(file).and_then(|mut file| {
        file.read_exact(&mut start)?;
        file.metadata()
    });
    read.is_ok_and(|metadata| metadata.permissions().mode() & 0o111 != 0) && start == *b"#!"
}

/// Looks up a program as a shell does: by path if the name has a slash, otherwise on `PATH`.
fn find(program: &str, folder: &Path) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(folder.join(program)).filter(|file| file.is_file());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut files = std::env::split_paths(&path).map(|folder| folder.join(program));
    files.find(|file| file.is_file())
}

/// Returns the interpreter for scripts and modules.
pub(crate) fn python(folder: &Path) -> Result<String, Failure> {
    let exists = |program: &str| find(program, folder).is_some();
    match std::env::var("PYTHON_EXEC")
        .ok()
        .filter(|program| !program.is_empty())
    {
        Some(program) if exists(&program) => Ok(program),
        Some(program) => Err(Failure::bad_input(format!(
            "PYTHON_EXEC is {program:?}: program not found"
        ))),
        None => {
            let program = ["python", "python3"].into_iter().find(|name| exists(name));
            program.map(str::to_owned).ok_or_else(|| {
                Failure::bad_input("neither python nor python3 is on the PATH; set PYTHON_EXEC")
            })
        }
    }
}

/// Derives a job name from the script, module or executable of a command line.
pub(super) fn derive_job_name(command: &[String], kind: ProgramKind) -> String {
    let program = Path::new(&command[0]);
    let is_python = program
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with("python"))
        && program.extension() != Some("py".as_ref())
        && kind != ProgramKind::Module;
    let mut arguments = command.iter().skip(1);
    let target = arguments.find(|argument| !argument.starts_with('-'));
    let target = target.filter(|_| is_python).unwrap_or(&command[0]);
    let target = Path::new(target);
    let is_module =
        kind == ProgramKind::Module || command.get(1).is_some_and(|option| option == "-m");
    let stem = if is_module {
        target.as_os_str()
    } else {
        target.file_stem().unwrap_or_default()
    };
    sanitize_name(&stem.to_string_lossy())
}

/// Derives a job name from the recipe or the script that a tool or a launcher gets. The tool's own
/// name would be the same for all recipes.
pub(super) fn recipe_name(command: &[String]) -> Option<String> {
    let has_extension = |word: &str, extensions: &[&str]| {
        let extension = Path::new(word).extension().unwrap_or_default();
        !word.contains('=') && extensions.iter().any(|it| extension == *it)
    };
    let is_recipe = |word: &str| has_extension(word, &["yaml", "yml", "json"]);
    let is_script = |word: &&String| has_extension(word, &["py", "sh"]);
    let mut pairs = command.windows(2);
    // A file after an option may configure the launcher, or hold data.
    let positional =
        pairs.find(|pair| is_recipe(&pair[1]) && !pair[0].starts_with('-') && !is_recipe(&pair[0]));
    let recipe = positional.map(|pair| &pair[1]);
    let configuration = || {
        command
            .iter()
            .rfind(|it| has_extension(it, &["yaml", "yml"]))
    };
    let file = recipe
        .or(command.iter().find(is_script))
        .or_else(configuration)?;
    Some(sanitize_name(
        &Path::new(file).file_stem()?.to_string_lossy(),
    ))
}

/// Replaces all characters that are invalid in a job name.
pub(super) fn sanitize_name(text: &str) -> String {
    let sanitize = |c: char| {
        if c.is_ascii_alphanumeric() || "-_.".contains(c) {
            c
        } else {
            '-'
        }
    };
    let name: String = text.chars().map(sanitize).take(63).collect();
    match name.trim_start_matches(['-', '_', '.']) {
        "" => "program".to_owned(),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adapted_job_is_named_after_its_recipe() {
        for (command, name) in [
            ("llamafactory-cli train a/sft.yaml x=y.json", Some("sft")),
            ("torchrun src/train.py dpo.json", Some("dpo")),
            (
                "accelerate launch --config_file a.yaml -m tool b.yml",
                Some("b"),
            ),
            ("accelerate launch --config_file a.yaml b.py", Some("b")),
            ("python b.py --data c.json d.json", Some("b")),
            ("trl sft --config chat.yaml", Some("chat")),
            ("trl sft --output_dir out", None),
        ] {
            let words = Vec::from_iter(command.split(' ').map(str::to_owned));
            assert_eq!(recipe_name(&words).as_deref(), name, "{command}");
        }
    }

    #[test]
    fn job_is_named_after_its_program() {
        for (command, name) in [
            (&["python", "-u", "a/train gpt.py", "--x"][..], "train-gpt"),
            (&["python3.11", "-m", "package.train"], "package.train"),
            (&["python_demo.py", "data.csv"], "python_demo"),
            (&["./bin/solve", "a.txt"], "solve"),
            (&["python", "_.py"], "program"),
        ] {
            let command: Vec<String> = command
                .iter()
                .map(|&argument| argument.to_owned())
                .collect();
            assert_eq!(derive_job_name(&command, ProgramKind::Detect), name);
        }
    }
}
