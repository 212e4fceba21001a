//! Decides from a script's source whether `torch` can be imported before the script starts. PyTorch
//! reads many environment variables once, on import, and would miss those that the script sets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::python::{self, Statement, module_files};

/// Words that indicate a change to the environment.
const ENVIRONMENT_WORDS: [&str; 4] = ["environ", "putenv", "unsetenv", "load_dotenv"];

/// Prefixes of the environment variables that configure `torch.compile`. Preloading also imports
/// the compiler. A script normally imports it later, so the script may set these variables even
/// after `import torch`.
const COMPILER_VARIABLES: [&str; 5] = [
    "TORCH_COMPILE",
    "TORCH_DYNAMO",
    "TORCHDYNAMO",
    "TORCHINDUCTOR",
    "TORCH_LOGS",
];

/// The most modules of the project that a search reads.
const MAX_FILES: usize = 200;

/// Whether a script imports `torch`, and does not configure it through the environment first.
/// `script` is the part of a command after the interpreter, and starts in `folder`.
pub(crate) fn can_preload_torch(script: &[String], folder: &Path) -> bool {
    match script {
        [option, module, ..] if option == "-m" => {
            can_preload_for(&module_sources(folder, module).join("\n"), folder)
        }
        [script, ..] => {
            let file = folder.join(script).canonicalize().unwrap_or_default();
            let source = std::fs::read_to_string(&file).unwrap_or_default();
            can_preload_for(&source, file.parent().unwrap_or(folder))
        }
        [] => false,
    }
}

/// `root` is the directory of the modules that `source` can import by name.
fn can_preload_for(source: &str, root: &Path) -> bool {
    let statements = python::statements(source);
    let mut modules = Modules {
        root,
        visited: BTreeSet::new(),
    };
    if !statements.iter().any(imports_torch) || modules.use_environment_first(&statements) {
        return false;
    }
    modules.visited.clear();
    !modules.configure_compiler(&statements)
}

/// The project's own modules, each of which a search reads once.
struct Modules<'a> {
    root: &'a Path,
    visited: BTreeSet<PathBuf>,
}

impl Modules<'_> {
    /// Whether the statements, or a module that they import, use the environment before the first
    /// top-level import of `torch`. An indented import may run at any later time.
    fn use_environment_first(&mut self, statements: &[Statement]) -> bool {
        let is_first_import = |it: &Statement| it.is_top_level && imports_torch(it);
        let mut before = statements.iter().take_while(|it| !is_first_import(it));
        before.any(|statement| {
            let imported = self.read_imported(statement);
            statement.mentions(&ENVIRONMENT_WORDS)
                || imported.iter().any(|it| self.use_environment_first(it))
        })
    }

    /// Whether the statements, or a module that they import, name a variable of the compiler.
    fn configure_compiler(&mut self, statements: &[Statement]) -> bool {
        let is_variable = |word: &str| COMPILER_VARIABLES.iter().any(|it| word.starts_with(it));
        statements.iter().any(|statement| {
            let imported = self.read_imported(statement);
            statement.words().any(is_variable)
                || imported.iter().any(|it| self.configure_compiler(it))
        })
    }

    /// Returns the statements of each new file that an import runs.
    fn read_imported(&mut self, statement: &Statement) -> Vec<Vec<Statement>> {
        let mut modules = Vec::new();
        for name in statement.imports() {
            for file in module_files(self.root, &name) {
                if self.visited.len() < MAX_FILES
                    && !self.visited.contains(&file)
                    && let Ok(source) = std::fs::read_to_string(&file)
                {
                    self.visited.insert(file);
                    modules.push(python::statements(&source));
                }
            }
        }
        modules
    }
}

/// Returns the sources that importing `module` runs.
fn module_sources(root: &Path, module: &str) -> Vec<String> {
    let files = module_files(root, module);
    files.iter().flat_map(std::fs::read_to_string).collect()
}

fn imports_torch(statement: &Statement) -> bool {
    let names = statement.imports();
    (names.iter()).any(|name| name.split('.').any(|part| part == "torch"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torch_is_preloaded_unless_the_script_configures_it_first() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(root.path().join(name), text).unwrap();
        write("settings.py", "import os\nos.environ['A'] = '1'");
        write("indirect.py", "import settings, indirect");
        write("model.py", "import torch\nrank = os.environ['RANK']");
        write("compiler.py", "os.environ['TORCHDYNAMO_DISABLE'] = '1'");
        for (source, expected) in [
            ("import os, torch\nos.environ['A'] = '1'", true),
            ("# os.environ\nfrom torch.nn import Linear", true),
            ("import model\nimport torch\nimport settings", true),
            ("def main():\n    import torch", true),
            ("import numpy", false),
            ("import torch\nimport compiler", false),
            (
                "os.environ['TORCH_SHOW_CPP_STACKTRACES'] = '1'\nimport torch",
                false,
            ),
            ("import os; os.putenv('A', '1'); import torch", false),
            ("load_dotenv()\nimport torch", false),
            ("from indirect import x\nimport torch", false),
            (
                "def main():\n    import torch\nos.environ['A'] = '1'\nmain()",
                false,
            ),
            (
                "import torch\nos.environ['TORCH_COMPILE_DISABLE'] = '1'",
                false,
            ),
        ] {
            assert_eq!(can_preload_for(source, root.path()), expected, "{source}");
        }
    }
}
