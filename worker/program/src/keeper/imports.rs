//! Decides from a script's source whether `torch` can be imported before the script starts. PyTorch
//! reads many environment variables once, on import, and would miss those that the script sets.

use std::path::Path;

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

/// The depth to which imports of the project's own modules are followed.
const MAX_DEPTH: u32 = 3;

/// Whether `source` imports `torch`, and does not configure it through the environment first.
/// `root` is the directory of the modules that the script can import by name.
pub(super) fn can_preload_torch(source: &str, root: &Path) -> bool {
    let sets_compiler_variable = code_lines(source)
        .flat_map(words)
        .any(|word| COMPILER_VARIABLES.iter().any(|name| word.starts_with(name)));
    code_lines(source).any(imports_torch)
        && !sets_compiler_variable
        && !uses_environment_first(source, root, MAX_DEPTH)
}

/// Whether `source`, or a module in `root` that it imports, uses the environment before its first
/// top-level import of `torch`. An indented import may run at any later time.
fn uses_environment_first(source: &str, root: &Path, depth: u32) -> bool {
    let is_top_level = |line: &str| !line.starts_with(char::is_whitespace);
    let mut before =
        code_lines(source).take_while(|line| !(is_top_level(line) && imports_torch(line)));
    before.any(|line| {
        words(line).any(|word| ENVIRONMENT_WORDS.contains(&word))
            || depth > 0
                && imported_modules(line)
                    .flat_map(|module| module_sources(root, module))
                    .any(|source| uses_environment_first(&source, root, depth - 1))
    })
}

/// Returns the sources that importing `module` runs: its packages' `__init__.py`, then its own.
pub(super) fn module_sources(root: &Path, module: &str) -> Vec<String> {
    let mut path = root.to_owned();
    let mut files = Vec::new();
    for part in module.split('.').filter(|part| !part.is_empty()) {
        path.push(part);
        files.extend([path.join("__init__.py"), path.with_extension("py")]);
    }
    let sources = files.iter().map(std::fs::read_to_string);
    sources.flatten().collect()
}

/// Iterates over the statements of a source, without comments. Quotes are not parsed.
fn code_lines(source: &str) -> impl Iterator<Item = &str> {
    let lines = source.lines().filter_map(|line| line.split('#').next());
    lines.flat_map(|line| line.split(';'))
}

pub(crate) fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// Iterates over the dotted names in an import statement, which include its modules.
fn imported_modules(line: &str) -> impl Iterator<Item = &str> {
    let line = line.trim_start();
    let names = line.strip_prefix("import ").or(line.strip_prefix("from "));
    (names.unwrap_or_default()).split(|c: char| !c.is_alphanumeric() && c != '_' && c != '.')
}

fn imports_torch(line: &str) -> bool {
    imported_modules(line).any(|module| module.split('.').any(|part| part == "torch"))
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
        for (source, expected) in [
            ("import os, torch\nos.environ['A'] = '1'", true),
            ("# os.environ\nfrom torch.nn import Linear", true),
            ("import model\nimport torch\nimport settings", true),
            ("def main():\n    import torch", true),
            ("import numpy", false),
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
            assert_eq!(can_preload_torch(source, root.path()), expected, "{source}");
        }
    }
}
