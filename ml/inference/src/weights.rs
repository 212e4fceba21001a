//! Exports a `state_dict` from the checkpoint of a user's PyTorch program, that is, a training
//! script that uses `muster.Run`.
//!
//! Such a checkpoint has no model card (the architecture metadata of a built-in model). Its f32
//! tensors are the trainable parameters, the buffers, the optimizer state
//! (`optimizer.N.PARAMETER.KEY`), a trainer's `journal`, and `rest`. The `rest` tensor holds the
//! remaining Python state as raw bytes, and ends with:
//!
//! | bytes | contents |
//! |---|---|
//! | `length` | a [`StateDictInfo`] as JSON, padded with spaces |
//! | 4 | `length`, little-endian |
//! | 8 | `weights\x01` |
//! | 32 | the sample order |
//!
//! In checkpoints written by Muster 0.2.0, the sample order is the only one of these fields.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use half::{bf16, f16};
use muster_trainer::checkpoint::{CheckpointError, SavedModel, StoredTensor};
use safetensors::{Dtype, SafeTensorError, View};
use serde::Deserialize;
use tempfile::NamedTempFile;

use crate::Error;

const PYTHON_STATE_TENSOR: &str = "rest";
const JOURNAL_TENSOR: &str = "journal";
/// The shape of every trainer's journal: `MAX_BYTES` of `muster/transformers/_history.py`, as f32.
const JOURNAL_SHAPE: [usize; 1] = [1 << 20];
const MAGIC: &[u8] = b"weights\x01";
const ORDER_BYTES: usize = 32;

/// Integers of at least this magnitude may have been rounded when they were stored as f32.
const EXACT_INTEGER_LIMIT: f32 = 16_777_216.0;

/// The weights of a PyTorch program, by `state_dict` key.
#[derive(Debug)]
pub struct ProgramWeights {
    tensors: BTreeMap<String, Weight>,
    /// The step of the checkpoint.
    pub step: u64,
    /// Messages for the user about differences from the program's `state_dict`.
    pub warnings: Vec<String>,
}

/// The differences between the checkpoint's model tensors and the program's `state_dict`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StateDictInfo {
    /// The original types of the tensors that are not f32.
    dtypes: BTreeMap<String, String>,
    /// Maps each additional key of a tied tensor to the name under which the tensor is stored.
    aliases: BTreeMap<String, String>,
    /// The stored tensors that are not in the `state_dict`.
    omit: BTreeSet<String>,
    /// The keys that are not stored.
    missing: Vec<String>,
}

impl ProgramWeights {
    /// Returns whether `saved` is the checkpoint of a `muster.Run` program.
    #[must_use]
    pub fn is_program_checkpoint(saved: &SavedModel) -> bool {
        saved.step.is_some()
            && saved.card.is_none()
            && saved.tensors.contains_key(PYTHON_STATE_TENSOR)
    }

    /// Extracts the weights from a checkpoint. Returns `None` unless a `muster.Run` program wrote
    /// the checkpoint.
    ///
    /// # Errors
    /// Returns an error if the checkpoint's description of its weights is invalid.
    pub fn from_checkpoint(saved: &SavedModel) -> Result<Option<Self>, Error> {
        let Some(step) = saved.step.filter(|_| Self::is_program_checkpoint(saved)) else {
            return Ok(None);
        };
        let invalid = |reason: String| {
            saved.error(format!(
                "the checkpoint describes its weights incorrectly ({reason}); call \
                 run.export(path) in the program instead"
            ))
        };
        let rest = saved.tensors[PYTHON_STATE_TENSOR].values();
        let rest: Vec<u8> = rest.into_iter().flat_map(f32::to_le_bytes).collect();
        let mut warnings = Vec::new();
        let description = StateDictInfo::parse(&rest)
            .map_err(invalid)?
            .unwrap_or_else(|| {
                warnings.push(
                    "this checkpoint does not list the keys of the state_dict, because an earlier \
                 release wrote it. All tensors are exported as float32, with non-persistent \
                 buffers, without frozen parameters, and with one name per tied tensor. If \
                 load_state_dict reports such keys, load the original weights first, and then \
                 this file with strict=False"
                        .to_owned(),
                );
                StateDictInfo::default()
            });
        let model_tensor_names = saved.tensors.keys().filter(|name| {
            *name != PYTHON_STATE_TENSOR
                && !is_journal(name, saved)
                && !is_optimizer_state(name, saved)
                && !description.omit.contains(*name)
        });
        let mut tensors = BTreeMap::new();
        let mut rounded_keys = Vec::new();
        for (key, name) in model_tensor_names
            .map(|name| (name, name))
            .chain(&description.aliases)
        {
            let stored = saved.tensors.get(name);
            let stored = stored.ok_or_else(|| invalid(format!("there is no tensor {name:?}")))?;
            let dtype = description.dtypes.get(name).map_or("F32", String::as_str);
            let (weight, is_exact) = Weight::new(stored, dtype);
            if !is_exact {
                rounded_keys.push(key.clone());
            }
            tensors.insert(key.clone(), weight);
        }
        if !description.missing.is_empty() {
            warnings.push(format!(
                "the file lacks {}; frozen parameters and values that float32 cannot hold are not \
                 exported. Load the original weights first, and then this file with \
                 load_state_dict(..., strict=False); or call run.export(path) in the program",
                format_keys(&description.missing)
            ));
        }
        if !rounded_keys.is_empty() {
            warnings.push(format!(
                "{} may be rounded to float32; for exact values, call run.export(path) in the \
                 program",
                format_keys(&rounded_keys)
            ));
        }
        Ok(Some(Self {
            tensors,
            step,
            warnings,
        }))
    }

    /// Writes the weights as a safetensors file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. An existing file is left unchanged.
    pub fn export(&self, path: &Path) -> Result<(), Error> {
        write_atomically(path, |temporary| {
            // Hugging Face's loaders require this key.
            let metadata = [("format".to_owned(), "pt".to_owned())].into();
            safetensors::serialize_to_file(&self.tensors, Some(metadata), temporary.path()).map_err(
                |error| match error {
                    SafeTensorError::IoError(error) => error,
                    other => io::Error::other(other),
                },
            )
        })
    }
}

/// Durably replaces the file at `path` with one that `fill` writes.
pub(crate) fn write_atomically(
    path: &Path,
    fill: impl FnOnce(&mut NamedTempFile) -> io::Result<()>,
) -> Result<(), Error> {
    let write = || {
        let mut temporary = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(path.parent().unwrap_or(Path::new("")))?;
        fill(&mut temporary)?;
        muster_storage::durable::persist(temporary, path).map(drop)
    };
    write().map_err(|source| write_error(path, source))
}

pub(crate) fn write_error(path: &Path, source: io::Error) -> Error {
    let action = "write";
    let path = path.to_owned();
    Error::Export(CheckpointError::Io {
        action,
        path,
        source,
    })
}

impl StateDictInfo {
    /// Parses the description at the end of `rest`, if there is one.
    fn parse(rest: &[u8]) -> Result<Option<Self>, String> {
        let before_order = &rest[..rest.len().saturating_sub(ORDER_BYTES)];
        let record = before_order.strip_suffix(MAGIC);
        let Some((before, length)) = record.and_then(<[u8]>::split_last_chunk) else {
            return Ok(None);
        };
        let start = before
            .len()
            .checked_sub(u32::from_le_bytes(*length) as usize);
        let json = &before[start.ok_or("the description is truncated")?..];
        serde_json::from_slice(json)
            .map(Some)
            .map_err(|error| error.to_string())
    }
}

/// Returns whether `name` is a trainer's log history. A model's own tensor may have that name too,
/// so the tensor must have the journal's shape, and no optimizer state.
fn is_journal(name: &str, saved: &SavedModel) -> bool {
    let is_slot = |other: &String| {
        let mut parts = other.split('.');
        parts.next() == Some("optimizer") && parts.nth(1) == Some(JOURNAL_TENSOR)
    };
    name == JOURNAL_TENSOR
        && saved.tensors[name].shape == JOURNAL_SHAPE
        && !saved.tensors.keys().any(is_slot)
}

/// Returns whether `name` is `optimizer.N.PARAMETER.KEY`. A model may also have a submodule that is
/// called `optimizer`, so the parameter must exist.
fn is_optimizer_state(name: &str, saved: &SavedModel) -> bool {
    let parts = name
        .strip_prefix("optimizer.")
        .and_then(|name| name.split_once('.'));
    parts.is_some_and(|(number, slot)| {
        let mut parameters = slot.match_indices('.').map(|(end, _)| &slot[..end]);
        number.parse::<usize>().is_ok() && parameters.any(|name| saved.tensors.contains_key(name))
    })
}

/// Formats the first few keys, followed by a count of the rest.
pub(crate) fn format_keys(keys: &[String]) -> String {
    const MAX_LISTED: usize = 3;
    match keys.split_at(keys.len().min(MAX_LISTED)) {
        (first, []) => first.join(", "),
        (first, others) => format!("{} and {} more", first.join(", "), others.len()),
    }
}

/// A tensor that is converted to its original type when it is written.
#[derive(Debug)]
struct Weight {
    stored: StoredTensor,
    dtype: Dtype,
}

impl Weight {
    /// Returns the weight, and whether its stored values are known to be exact.
    fn new(stored: &StoredTensor, dtype: &str) -> (Self, bool) {
        let (dtype, is_exact) = match serde_json::from_value(dtype.into()) {
            Ok(dtype @ (Dtype::I32 | Dtype::U32 | Dtype::I64 | Dtype::U64)) => (
                dtype,
                stored
                    .values()
                    .iter()
                    .all(|value| value.abs() < EXACT_INTEGER_LIMIT),
            ),
            Ok(
                dtype @ (Dtype::F32
                | Dtype::F16
                | Dtype::BF16
                | Dtype::BOOL
                | Dtype::I8
                | Dtype::U8
                | Dtype::I16
                | Dtype::U16),
            ) => (dtype, true),
            Ok(Dtype::F64) => (Dtype::F64, false),
            // `load_state_dict` converts the values to the buffer's type.
            _ => (Dtype::F32, dtype.starts_with("F8")),
        };
        (
            Self {
                stored: stored.clone(),
                dtype,
            },
            is_exact,
        )
    }
}

impl View for &Weight {
    fn dtype(&self) -> Dtype {
        self.dtype
    }

    fn shape(&self) -> &[usize] {
        &self.stored.shape
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the values were converted from these types"
    )]
    fn data(&self) -> Cow<'_, [u8]> {
        let mut bytes = Vec::with_capacity(self.data_len());
        for value in self.stored.values() {
            match self.dtype {
                Dtype::F32 => bytes.extend(value.to_le_bytes()),
                Dtype::F64 => bytes.extend(f64::from(value).to_le_bytes()),
                Dtype::F16 => bytes.extend(f16::from_f32(value).to_le_bytes()),
                Dtype::BF16 => bytes.extend(bf16::from_f32(value).to_le_bytes()),
                // The casts saturate, because rounding may exceed the type's maximum.
                Dtype::I32 => bytes.extend((value as i32).to_le_bytes()),
                Dtype::U32 => bytes.extend((value as u32).to_le_bytes()),
                Dtype::U64 => bytes.extend((value as u64).to_le_bytes()),
                other => bytes.extend(&(value as i64).to_le_bytes()[..other.bitsize() / 8]),
            }
        }
        bytes.into()
    }

    fn data_len(&self) -> usize {
        self.stored.shape.iter().product::<usize>() * self.dtype.bitsize() / 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_dict_info_is_optional_but_must_be_valid() {
        let parse = |json: &str, length: u32| {
            let parts = [
                b"data",
                json.as_bytes(),
                &length.to_le_bytes(),
                MAGIC,
                &[0; ORDER_BYTES],
            ];
            StateDictInfo::parse(&parts.concat())
        };
        let description = parse(r#"{"missing":["a"]}   "#, 20).unwrap().unwrap();
        assert_eq!(description.missing, ["a"]);
        assert!(parse("{}  ", u32::MAX).is_err() && parse("{]  ", 4).is_err());
        for rest in [&[][..], &[0; 64]] {
            assert!(StateDictInfo::parse(rest).unwrap().is_none());
        }
    }
}
