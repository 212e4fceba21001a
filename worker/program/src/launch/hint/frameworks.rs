//! The table of frameworks, which the Python packages read too (`python/muster/frameworks.json`).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use muster_embedded::BOOT;
use serde::Deserialize;

/// The fields of a row that the scanners need.
#[derive(Debug, Deserialize)]
pub(super) struct Framework {
    /// Whether the subpackage of `muster` with the same name creates a run.
    #[serde(default)]
    pub(super) has_adapter: bool,
    /// The classes that become distributed if they find torchrun's variables.
    #[serde(default)]
    pub(super) stock_classes: Vec<String>,
}

/// Returns the row of a top-level package.
pub(super) fn find(package: &str) -> Option<&'static Framework> {
    static TABLE: LazyLock<BTreeMap<String, Framework>> = LazyLock::new(|| {
        let text = &BOOT.files()["_muster_startup/frameworks.json"];
        serde_json::from_str(text).expect("the embedded table is valid")
    });
    TABLE.get(package)
}
