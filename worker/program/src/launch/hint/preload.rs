//! Decides from a script's source whether `torch` can be imported before the script starts. PyTorch
//! reads many environment variables once, on import, and would miss those that the script sets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::python::{self, Statement, module_files};

/// Words that indicate a change to the environment.
const ENVIRONMENT_WORDS: [&str; 4] = ["environ", "putenv", "unsetenv", "load_dotenv"];

/// Packages that fail if `torch` has been imported before them.
const EARLY_PACKAGES: [&str; 1] = ["isaacgym"];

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

/// Whether a script imports `torch`, and does nothing first that could affect that import. `script`
/// is the part of a command after the interpreter, and starts in `folder`.
pub(crate) fn can_preload_torch(script: &[String], folder: &Path) -> bool {
    match script {
        [option, module, ..] if option == "-m" => {
            let files = module_files(folder, &format!("{module}.__main__"));
            let modules = files.iter().filter_map(|file| Module::read(file));
            can_preload_for(&Vec::from_iter(modules), folder)
        }
        [script, ..] => {
            let file = folder.join(script).canonicalize().unwrap_or_default();
            let root = file.parent().unwrap_or(folder);
            can_preload_for(Module::read(&file).as_slice(), root)
        }
        [] => false,
    }
}

/// `entries` are the modules that the command runs, in order. `root` is the directory of those that
/// they can import by name.
fn can_preload_for(entries: &[Module], root: &Path) -> bool {
    let has_import = |module: &Module| module.statements.iter().any(imports_torch);
    let Some(first) = entries.iter().position(has_import) else {
        return false;
    };
    let mut modules = Modules {
        root,
        visited: BTreeSet::new(),
    };
    if (entries[..=first].iter()).any(|module| modules.prepare_import(module)) {
        return false;
    }
    modules.visited.clear();
    !(entries.iter()).any(|module| modules.configure_compiler(module))
}

struct Module {
    file: PathBuf,
    statements: Vec<Statement>,
}

impl Module {
    fn read(file: &Path) -> Option<Self> {
        let source = std::fs::read_to_string(file).ok()?;
        Some(Self {
            file: file.to_owned(),
            statements: python::statements(&source),
        })
    }
}

/// The project's own modules, each of which a search reads once.
struct Modules<'a> {
    root: &'a Path,
    visited: BTreeSet<PathBuf>,
}

impl Modules<'_> {
    /// Whether a module, or one that it imports, may affect the import of `torch` before its first
    /// top-level one. An indented import may run at any later time.
    fn prepare_import(&mut self, module: &Module) -> bool {
        let is_first_import = |it: &Statement| it.is_top_level && imports_torch(it);
        let mut before = (module.statements.iter()).take_while(|it| !is_first_import(it));
        before.any(|statement| {
            let imported = self.read_imported(module, statement);
            may_affect_import(statement) || imported.iter().any(|it| self.prepare_import(it))
        })
    }

    /// Whether a module, or one that it imports, names a variable of the compiler.
    fn configure_compiler(&mut self, module: &Module) -> bool {
        let is_variable = |word: &str| COMPILER_VARIABLES.iter().any(|it| word.starts_with(it));
        module.statements.iter().any(|statement| {
            let imported = self.read_imported(module, statement);
            statement.words().any(is_variable)
                || imported.iter().any(|it| self.configure_compiler(it))
        })
    }

    /// Returns each new module that a statement of `importer` runs.
    fn read_imported(&mut self, importer: &Module, statement: &Statement) -> Vec<Module> {
        let mut modules = Vec::new();
        for name in statement.imports() {
            let folder = match name.len() - name.trim_start_matches('.').len() {
                0 => self.root,
                level => importer.file.ancestors().nth(level).unwrap_or(self.root),
            };
            for file in module_files(folder, &name) {
                if self.visited.len() < MAX_FILES
                    && !self.visited.contains(&file)
                    && let Some(module) = Module::read(&file)
                {
                    self.visited.insert(file);
                    modules.push(module);
                }
            }
        }
        modules
    }
}

/// Whether a statement may change the environment, or which package an import finds.
fn may_affect_import(statement: &Statement) -> bool {
    // A folder at the end of `sys.path` cannot hide an installed package.
    let redirects_imports = statement.mentions(&["sys"])
        && statement.mentions(&["path", "modules"])
        && !statement.mentions(&["append", "extend"]);
    statement.mentions(&ENVIRONMENT_WORDS)
        || statement.mentions(&EARLY_PACKAGES)
        || redirects_imports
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
        std::fs::create_dir(root.path().join("lib")).unwrap();
        write("lib/flags.py", "os.environ['TORCH_COMPILE_DISABLE'] = '1'");
        write("lib/trainer.py", "import torch\nfrom . import flags");
        let can_preload = |script: &[&str]| {
            let script = Vec::from_iter(script.iter().map(|word| (*word).to_owned()));
            can_preload_torch(&script, root.path())
        };
        for (source, expected) in [
            ("import torch\nfrom lib.trainer import main", false),
            ("sys.path.insert(0, 'vendor')\nimport torch", false),
            ("sys.path.append('..')\nimport torch", true),
            ("from isaacgym import gymapi\nimport torch", false),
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
            write("train.py", source);
            assert_eq!(can_preload(&["train.py"]), expected, "{source}");
        }
        write("lib/__init__.py", "import torch");
        assert!(can_preload(&["-m", "lib"]));
        write("lib/__main__.py", "from . import flags");
        assert!(!can_preload(&["-m", "lib"]));
    }
}
