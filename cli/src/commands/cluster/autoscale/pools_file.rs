//! Reads the pools file, again whenever it has been edited.

use std::path::{Path, PathBuf};

use muster_autoscale::Pool;

use super::provider::Provider;
use crate::failure::Failure;

pub(super) struct PoolsFile {
    pub(super) path: PathBuf,
    /// The text that was last read without an error.
    text: String,
}

/// The values that the providers of all pools share.
pub(super) struct ProviderSettings {
    pub(super) cluster_tag: String,
    /// The coordinators' addresses for new workers.
    pub(super) join: Vec<String>,
    /// The folder for the files of all autoscalers.
    pub(super) state: PathBuf,
}

impl PoolsFile {
    pub(super) fn read(path: &Path) -> Result<(Self, Vec<Pool>), Failure> {
        let name = path.display().to_string();
        let text = std::fs::read_to_string(path)
            .map_err(|error| Failure::bad_input(format!("cannot read {name}: {error}")))?;
        let pools = Pool::parse_all(&text, &name)?;
        let path = path.to_owned();
        Ok((Self { path, text }, pools))
    }

    /// Reads the file again. Returns `None` if it has not changed.
    pub(super) fn read_edited(&self) -> Result<Option<(Self, Vec<Pool>)>, Failure> {
        let (file, pools) = Self::read(&self.path)?;
        Ok((file.text != self.text).then_some((file, pools)))
    }

    pub(super) fn providers(
        &self,
        pools: Vec<Pool>,
        settings: &ProviderSettings,
    ) -> Result<Vec<Provider>, Failure> {
        let ProviderSettings {
            cluster_tag,
            join,
            state,
        } = settings;
        let provider = |pool| Provider::new(pool, &self.path, cluster_tag, join, state);
        pools.into_iter().map(provider).collect()
    }
}
