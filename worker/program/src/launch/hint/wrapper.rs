//! Guesses the inputs of the shell around a program, whose reads nothing observes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::shell;
use crate::keeper::is_python;
use crate::snapshot::FileKind;

/// The number of scripts that are followed, and the size limit of each.
const MAX_SCRIPTS: usize = 64;
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// The scripts and variables that a command's shell may use.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WrapperInputs {
    /// The paths of the scripts, as the command or another script spells them.
    pub scripts: BTreeSet<String>,
    /// The names of the variables.
    pub variables: BTreeSet<String>,
    /// Whether further scripts were left out.
    pub is_partial: bool,
}

impl WrapperInputs {
    /// Examines a command that runs in `folder`. One that starts Python directly has no wrapper.
    #[must_use]
    pub fn of(command: &[String], folder: &Path) -> Self {
        let mut inputs = Self::default();
        let Some(program) = command.first().filter(|it| !is_python(Path::new(it))) else {
            return inputs;
        };
        let mut texts = vec![command.join("\n")];
        while let Some(text) = texts.pop() {
            inputs
                .variables
                .extend(shell::variable_names(&text).map(str::to_owned));
            for word in shell::words(&text) {
                let is_program = word == program && word.starts_with("./");
                if !is_program && FileKind::of(word) != FileKind::Script {
                    continue;
                }
                let name = word.trim_start_matches("./");
                // A path such as `$HERE/env.sh` usually means the file in this folder.
                let file_name = name.rsplit('/').next().unwrap_or(name);
                let mut candidates = [name, file_name].into_iter();
                let Some(name) = candidates.find(|name| is_small_file(&folder.join(name))) else {
                    continue;
                };
                if inputs.scripts.len() >= MAX_SCRIPTS {
                    inputs.is_partial = true;
                } else if inputs.scripts.insert(name.to_owned()) {
                    texts.extend(fs::read_to_string(folder.join(name)));
                }
            }
        }
        inputs
    }
}

fn is_small_file(path: &Path) -> bool {
    let metadata = path.metadata();
    metadata.is_ok_and(|it| it.is_file() && it.len() <= MAX_SCRIPT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_followed_and_their_variables_found() {
        let folder = tempfile::tempdir().unwrap();
        let script = ". \"$HERE/env.sh\"\npython train.py --lr ${LR:-1} $1";
        fs::write(folder.path().join("run.sh"), script).unwrap();
        fs::write(folder.path().join("env.sh"), "export A=$SEED").unwrap();
        fs::write(folder.path().join("other.sh"), "$UNUSED").unwrap();
        let of = |command: [&str; 2]| WrapperInputs::of(&command.map(str::to_owned), folder.path());
        let inputs = of(["bash", "./run.sh"]);
        assert_eq!(Vec::from_iter(inputs.scripts), ["env.sh", "run.sh"]);
        assert_eq!(Vec::from_iter(inputs.variables), ["HERE", "LR", "SEED"]);
        assert_eq!(of(["python3", "$X"]), WrapperInputs::default());
    }
}
