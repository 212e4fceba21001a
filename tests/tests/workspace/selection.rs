//! Checks the end-to-end tests of the default tier, which `.config/nextest.toml` lists.

use std::path::Path;

/// Modules that need a Cargo feature, and so cannot be selected.
const OPTIONAL_MODULES: [&str; 1] = ["devices"];

fn read(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("e2e").join(file);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn selection() -> Vec<String> {
    let config = read("../../.config/nextest.toml");
    config
        .lines()
        .skip_while(|line| *line != "[profile.default]")
        .take_while(|line| *line != r#"""""#)
        .filter_map(|line| line.strip_prefix("| test(=")?.strip_suffix(')'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn selected_tests_exist() {
    for name in selection() {
        let (module, function) = name.rsplit_once("::").unwrap();
        let source = read(&format!("{}.rs", module.replace("::", "/")));
        assert!(
            source.contains(&format!("fn {function}()")),
            "{name} is not a test; update .config/nextest.toml"
        );
    }
}

#[test]
fn every_module_has_a_selected_test() {
    let main = read("main.rs");
    let selection = selection();
    let modules = main
        .lines()
        .filter_map(|line| Some(line.strip_prefix("mod ")?.split_once(';')?.0));
    for module in modules.filter(|module| !OPTIONAL_MODULES.contains(module)) {
        let prefix = format!("{module}::");
        assert!(
            selection.iter().any(|name| name.starts_with(&prefix)),
            "add a short test of `{module}` to .config/nextest.toml"
        );
    }
}
