//! Exports the checkpoint of a replica group, by merging the parts of each tensor in the files of
//! its positions. `docs/internals/group-checkpoints.md` defines the format.

mod position_file;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use muster_storage::durable;
use muster_trainer::checkpoint::{Bytes, SavedModel};
use serde_json::json;

use self::position_file::{Kind, Part, PositionFile, Role};
use crate::Error;
use crate::weights::{format_keys, write_atomically, write_error};

/// The whole tensors in the checkpoint of a replica group.
#[derive(Debug, Default)]
pub struct GroupCheckpoint {
    weights: Tensors,
    optimizer: Tensors,
    /// The `state_dict` keys that no file stores.
    missing: BTreeSet<String>,
}

type Tensors = BTreeMap<String, WholeTensor>;

#[derive(Debug)]
struct WholeTensor {
    /// The distinct parts, of which there is at least one. They agree on the type and the shape.
    parts: Vec<Part>,
    /// Whether two members saved different values for one part.
    has_conflict: bool,
}

impl GroupCheckpoint {
    /// Reads the files' headers. Returns `None` unless a replica group wrote the checkpoint.
    ///
    /// # Errors
    /// Returns an error if a file is invalid or has a newer format.
    pub fn from_saved(saved: &SavedModel) -> Result<Option<Self>, Error> {
        if saved.position_files.is_empty() {
            return Ok(None);
        }
        let parsed = Self::parse(&saved.position_files);
        Ok(Some(parsed.map_err(|reason| saved.error(reason))?))
    }

    /// Writes the model's `state_dict` as a safetensors file. Only one tensor is in memory at a
    /// time.
    ///
    /// # Errors
    /// Returns an error if a tensor cannot be merged, or if the file cannot be written. An existing
    /// file is left unchanged.
    pub fn export_weights(&self, path: &Path) -> Result<(), Error> {
        write(&self.weights, path)
    }

    /// Atomically creates a folder with the weights and the optimizer state, which
    /// `torch.distributed.checkpoint` can load.
    ///
    /// # Errors
    /// Returns an error if a tensor cannot be merged, or if the folder cannot be created.
    pub fn export_folder(&self, path: &Path) -> Result<(), Error> {
        let temporary = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o777))
            .tempdir_in(path.parent().unwrap_or(Path::new("")))
            .map_err(|source| write_error(path, source))?;
        let folder = temporary.path();
        write(&self.weights, &folder.join("model.safetensors"))?;
        write(&self.optimizer, &folder.join("optimizer.safetensors"))?;
        durable::rename(folder, path).map_err(|source| write_error(path, source))
    }

    /// Returns messages for the user about differences between an export and the `state_dict`.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let conflicts = self.weights.iter().filter(|(_, it)| it.has_conflict);
        let conflicts: Vec<String> = conflicts.map(|(key, _)| key.clone()).collect();
        if !conflicts.is_empty() {
            warnings.push(format!(
                "the members of the replica group saved different values of {}; the export has \
                 those of the lowest position",
                format_keys(&conflicts)
            ));
        }
        if !self.missing.is_empty() {
            warnings.push(format!(
                "the export lacks {}; frozen parameters and extra state are not exported. Load the \
                 original weights first, and then this export with \
                 load_state_dict(..., strict=False); or call run.export(path) in the program",
                format_keys(&Vec::from_iter(self.missing.iter().cloned()))
            ));
        }
        warnings
    }

    fn parse(files: &[Bytes]) -> Result<Self, String> {
        let files = files.iter().map(PositionFile::parse);
        let mut files = files.collect::<Result<Vec<_>, _>>()?;
        files.sort_by_key(|file| file.position);
        let mut checkpoint = Self::default();
        let group_size = files.len();
        for (position, file) in files.into_iter().enumerate() {
            if (file.position, file.group_size) != (position, group_size) {
                return Err(format!(
                    "the checkpoint does not have one file for each of its {} positions",
                    file.group_size
                ));
            }
            checkpoint.missing.extend(file.missing);
            for (name, part) in &file.parts {
                if part.info.kind == Kind::Optimizer && part.info.form != "pickled" {
                    add(&mut checkpoint.optimizer, name, part)?;
                }
                for key in &part.info.keys {
                    add(&mut checkpoint.weights, key, part)?;
                }
            }
        }
        Ok(checkpoint)
    }
}

impl WholeTensor {
    fn check(&self, name: &str) -> Result<(), Error> {
        let first = &self.parts[0];
        let num_bytes: usize = self.parts.iter().map(|part| part.data.len()).sum();
        let problem = if num_bytes != first.whole_bytes {
            "did not save every element exactly once"
        } else if self.has_conflict && first.info.kind != Kind::Buffer {
            "saved different values under that name; make it a DTensor, or give each member's \
             tensor its own name"
        } else {
            return Ok(());
        };
        Err(Error::Unsuitable(format!(
            "{name:?} cannot be merged, because the members of the replica group {problem}"
        )))
    }

    fn merge(&self) -> Vec<u8> {
        let mut whole = vec![0; self.parts[0].whole_bytes];
        for part in &self.parts {
            part.copy_into(&mut whole);
        }
        whole
    }
}

/// Adds a part to the tensor `name`, unless a lower position has the same part.
fn add(tensors: &mut Tensors, name: &str, part: &Part) -> Result<(), String> {
    if part.info.role == Role::Replica {
        return Ok(());
    }
    let Some(tensor) = tensors.get_mut(name) else {
        let parts = vec![part.clone()];
        let has_conflict = false;
        tensors.insert(
            name.to_owned(),
            WholeTensor {
                parts,
                has_conflict,
            },
        );
        return Ok(());
    };
    let first = &tensor.parts[0];
    let is_alike = first.dtype == part.dtype && first.info.shape == part.info.shape;
    match tensor.parts.iter().find(|it| it.offsets == part.offsets) {
        Some(earlier) => tensor.has_conflict |= !is_alike || earlier.data != part.data,
        None if is_alike => tensor.parts.push(part.clone()),
        None => {
            return Err(format!(
                "the files disagree on the type or shape of {name:?}"
            ));
        }
    }
    Ok(())
}

fn write(tensors: &Tensors, path: &Path) -> Result<(), Error> {
    // With the widest types first, every tensor is aligned to its element size.
    let mut tensors = Vec::from_iter(tensors);
    tensors.sort_by_key(|(_, tensor)| Reverse(tensor.parts[0].element_bytes));
    let mut members = vec![r#""__metadata__":{"format":"pt"}"#.to_owned()];
    let mut start = 0;
    for (name, tensor) in &tensors {
        tensor.check(name)?;
        let part = &tensor.parts[0];
        let name = json!(name);
        let dtype = json!(part.dtype);
        let shape = json!(part.info.shape);
        let end = start + part.whole_bytes;
        members.push(format!(
            r#"{name}:{{"dtype":{dtype},"shape":{shape},"data_offsets":[{start},{end}]}}"#
        ));
        start = end;
    }
    let mut header = format!("{{{}}}", members.join(",")).into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    write_atomically(path, |file| -> io::Result<()> {
        file.write_all(&(header.len() as u64).to_le_bytes())?;
        file.write_all(&header)?;
        (tensors.iter()).try_for_each(|(_, tensor)| file.write_all(&tensor.merge()))
    })
}
