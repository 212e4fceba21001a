//! Predicts from a command's code whether it trains with `muster.Run`.
//!
//! Such a program and a torchrun script need different GPUs and variables from their first line on,
//! so the launcher must choose before it starts one. The running program confirms the choice or
//! corrects it. See ADR 59.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::{python, shell};

/// The limits of the search.
const MAX_FILES: usize = 2000;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The names with which a script finds its position under torchrun.
const RANK_VARIABLES: [&str; 2] = ["RANK", "WORLD_SIZE"];

/// The functions that need those variables.
const GROUP_FUNCTIONS: [&str; 3] = ["init_process_group", "init_device_mesh", "init_distributed"];

/// The kind of program that a command probably runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prediction {
    /// The program trains with `muster.Run` or an adapter.
    Run,
    /// Any other program, or one that may need torchrun's variables before it creates its run.
    Script,
}

/// Reads the scripts that a command names, and the modules in `folder` and `python_path` that they
/// import.
#[must_use]
pub fn predict(command: &[String], folder: &Path, python_path: &[PathBuf]) -> Prediction {
    if command.iter().any(|word| word == "--help" || word == "-h") {
        return Prediction::Script;
    }
    let mut search = Search::default();
    search.roots.extend([folder.to_owned(), folder.join("src")]);
    search
        .roots
        .extend(python_path.iter().map(|path| folder.join(path)));
    search.read_command(command, folder);
    while let Some(path) = search.pending.pop() {
        search.read_file(&path);
    }
    if !search.trains || search.needs_torchrun {
        Prediction::Script
    } else {
        Prediction::Run
    }
}

#[derive(Default)]
struct Search {
    /// The folders that may have a module or a script.
    roots: BTreeSet<PathBuf>,
    /// The files that the command or a shell script names.
    scripts: BTreeSet<PathBuf>,
    found: BTreeSet<PathBuf>,
    pending: Vec<PathBuf>,
    /// Whether some code creates a run.
    trains: bool,
    /// Whether some code may read torchrun's variables before that.
    needs_torchrun: bool,
}

impl Search {
    fn read_command(&mut self, command: &[String], folder: &Path) {
        // The program may be the console script of a project that is installed in editable mode.
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut programs =
            std::env::split_paths(&path).filter_map(|it| Some(it.join(command.first()?)));
        if let Some(program) = programs.find(|it| it.is_file()) {
            self.add_script(&program);
        }
        for word in command {
            self.add_script(&folder.join(word));
        }
        self.read_shell(&command.join(" "));
        for pair in command.windows(2).filter(|pair| pair[0] == "-c") {
            self.read_python(&pair[1], &folder.join("-c"));
        }
    }

    fn read_file(&mut self, path: &Path) {
        let bytes = fs::read(path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let text = text.trim_start_matches('\u{feff}');
        let interpreter = text.lines().next().filter(|line| line.starts_with("#!"));
        let extension = path.extension().unwrap_or_default();
        if extension == "py" || interpreter.is_some_and(|line| line.contains("python")) {
            self.read_python(text, path);
        } else if extension == "sh" || interpreter.is_some() {
            self.read_shell(text);
        }
    }

    /// Follows each word that names a script or a module. Variables are not expanded.
    fn read_shell(&mut self, text: &str) {
        let mut previous = "";
        for word in shell::words(text) {
            let variable = word.strip_prefix('$').or((previous == "$").then_some(word));
            self.needs_torchrun |= variable.is_some_and(|name| RANK_VARIABLES.contains(&name));
            // As in Hydra's `trainer._target_=muster.lightning.Trainer`.
            self.trains |= python::is_adapter(word);
            // The variable in `$DIR/train.py` usually holds the folder of a script.
            let after_variable = word
                .split_once('/')
                .filter(|_| word.starts_with(['$', '/']));
            for root in self.roots.clone() {
                match previous {
                    "cd" if root.join(word).is_dir() => {
                        self.roots.extend(root.join(word).canonicalize());
                    }
                    "-m" => self.add_module(&root, &format!("{word}.__main__")),
                    _ => {
                        self.add_script(&root.join(word));
                        if let Some((_, name)) = after_variable {
                            self.add_script(&root.join(name));
                        }
                    }
                }
            }
            previous = word;
        }
    }

    fn read_python(&mut self, source: &str, path: &Path) {
        let statements = python::statements(source);
        // A flag often chooses between Muster and a stock trainer.
        let unconditional = statements.iter().filter(|it| !it.is_conditional);
        let imports = Vec::from_iter(unconditional.flat_map(python::Statement::imports));
        let run_position = python::run_position(&statements, &imports);
        let before_run = &statements[..run_position.unwrap_or(statements.len())];
        self.trains |= run_position.is_some();
        self.needs_torchrun |= before_run.iter().any(|it| it.quotes(&RANK_VARIABLES));
        self.needs_torchrun |= statements.iter().any(|it| it.mentions(&GROUP_FUNCTIONS));
        // An evaluation script may import its model from the file that trains it.
        if run_position.is_none() && self.scripts.contains(path) {
            self.needs_torchrun |= imports.iter().any(|name| python::is_stock_trainer(name));
        }

        for name in imports.iter().filter(|name| !python::is_from_muster(name)) {
            let module = name.trim_start_matches('.');
            let roots = match name.len() - module.len() {
                0 => self.roots.clone(),
                level => path
                    .ancestors()
                    .nth(level)
                    .map(Path::to_owned)
                    .into_iter()
                    .collect(),
            };
            for root in roots {
                self.add_module(&root, module);
            }
        }
    }

    fn add_script(&mut self, path: &Path) {
        let may_be_code = path
            .extension()
            .is_none_or(|it| it == "py" || it == "sh" || it == "bash");
        if may_be_code && let Some(path) = self.add_file(path) {
            self.roots.extend(path.parent().map(Path::to_owned));
            self.scripts.insert(path);
        }
    }

    /// Adds the files that importing a dotted name runs.
    fn add_module(&mut self, root: &Path, module: &str) {
        for file in python::module_files(root, module) {
            self.add_file(&file);
        }
    }

    /// Returns the real path of a file if it is new. Installed packages are not searched.
    fn add_file(&mut self, path: &Path) -> Option<PathBuf> {
        let metadata = path.metadata().ok()?;
        let path = path.canonicalize().ok()?;
        let is_searched = metadata.is_file()
            && (1..=MAX_FILE_BYTES).contains(&metadata.len())
            && self.found.len() < MAX_FILES
            && !path.to_string_lossy().contains("-packages/");
        if !is_searched || !self.found.insert(path.clone()) {
            return None;
        }
        self.pending.push(path.clone());
        Some(path)
    }
}

#[cfg(test)]
mod tests;
