//! The keys that run a program in a container image.

use std::fmt;
use std::path::{Component, PathBuf};
use std::str::FromStr;

use muster_cluster::job::queue::MAX_LABELS;
use muster_cluster::job::{Resolved, Table, TableError, keys};
use muster_storage::registry::ImageReference;

/// The image of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSpec {
    /// The image's name, which has a digest once the job is submitted.
    pub reference: ImageReference,
    /// The mounts that the user has asked for.
    pub mounts: Vec<Mount>,
}

/// A bind mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The path on the machine.
    pub source: PathBuf,
    /// The path in the container.
    pub target: PathBuf,
    /// Whether writes are refused.
    pub is_read_only: bool,
}

impl ImageSpec {
    /// Returns the job's image, if it has one.
    ///
    /// # Errors
    /// Returns an error if the table was created by an incompatible build.
    pub fn from_table(table: &Table) -> Result<Option<Self>, TableError> {
        let Some(reference) = table.optional(keys::program::IMAGE.parsed_as())? else {
            return Ok(None);
        };
        let mounts = table.strings(keys::program::MOUNTS).unwrap_or_default();
        let mounts: Result<_, _> = mounts.iter().map(|text| text.parse()).collect();
        let mounts =
            mounts.map_err(|_| table.unknown(keys::program::MOUNTS, "PATH[:TARGET][:ro]"))?;
        Ok(Some(Self { reference, mounts }))
    }
}

impl FromStr for Mount {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (paths, is_read_only) = match text.rsplit_once(':') {
            Some((paths, "ro")) => (paths, true),
            Some((paths, "rw")) => (paths, false),
            _ => (text, false),
        };
        let (source, target) = paths.split_once(':').unwrap_or((paths, paths));
        let is_valid = |path: &str| path.starts_with('/') && !path.contains([':', '\0', '\n']);
        if !is_valid(source) || !is_valid(target) {
            return Err("expected PATH[:TARGET][:ro] with absolute paths, such as /data:/data:ro");
        }
        let target = PathBuf::from(target);
        if target.parent().is_none() || target.components().any(|it| it == Component::ParentDir) {
            return Err("expected a target other than /, without ..");
        }
        Ok(Self {
            source: source.into(),
            target,
            is_read_only,
        })
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_read_only { ":ro" } else { "" };
        write!(
            formatter,
            "{}:{}{suffix}",
            self.source.display(),
            self.target.display()
        )
    }
}

/// Records an error for each invalid key.
pub(super) fn validate(resolved: &mut Resolved<'_>) {
    let mounts = resolved
        .table
        .strings(keys::program::MOUNTS)
        .unwrap_or_default();
    let Some(image) = resolved.table.get(keys::program::IMAGE) else {
        if !mounts.is_empty() {
            resolved.refuse(
                keys::program::MOUNTS,
                "mounts need an image: set image, or remove mounts",
            );
        }
        return;
    };
    if let Err(expected) = image.parse::<ImageReference>() {
        resolved.refuse(keys::program::IMAGE, format!("image: {expected}"));
    }
    if resolved.table.get(keys::program::REQUIREMENTS).is_some() {
        let message = "image conflicts with requirements; install the packages in the image";
        resolved.refuse(keys::program::IMAGE, message);
    }
    let labels = resolved
        .table
        .strings(keys::queue::LABELS)
        .unwrap_or_default();
    let mut keys = labels.iter().filter_map(|label| label.split('=').next());
    if labels.len() == MAX_LABELS && !keys.any(|key| key == crate::container::RUNTIME_LABEL) {
        let message = format!("an image takes one of a job's {MAX_LABELS} labels; remove one");
        resolved.refuse(keys::queue::LABELS, message);
    }
    let mut targets = std::collections::BTreeSet::new();
    for text in mounts {
        let problem = match text
            .parse()
            .map(|mount: Mount| targets.insert(mount.target))
        {
            Ok(true) => continue,
            Ok(false) => "another mount has the same target; remove one",
            Err(expected) => expected,
        };
        resolved.refuse(keys::program::MOUNTS, format!("mount {text:?}: {problem}"));
    }
}
