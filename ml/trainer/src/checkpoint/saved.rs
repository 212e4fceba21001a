//! Loads and exports model parameters independently of a job. The source can be a checkpoint, an
//! exported model or a safetensors file written by PyTorch. Files are memory-mapped and verified,
//! and values are copied one tensor at a time.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use half::{bf16, f16};
use muster_cluster::state::Manifest;
use muster_cluster::{Step, error_chain};
use safetensors::tensor::{Dtype, SafeTensors};

use super::raw::{self, BEST_VECTOR, FoundSlices, Header, METADATA_KEY, Shapes};
use super::{Bytes, CheckpointError, FileKind, ModelCard, NamedTensor, file_ref, map_verified};
use crate::keys;

/// The metadata key in an exported file for the BLAKE3 hash of its card and tensors.
const HASH_KEY: &str = "muster.blake3";

/// Selects the parameters to load from a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterChoice {
    /// The parameters with the best validation score, if the job keeps them.
    Best,
    /// The parameters at the checkpoint's step.
    Newest,
}

/// An error for a file that cannot be used as a model.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct SavedError {
    path: PathBuf,
    reason: String,
}

/// A model loaded from one or more files.
#[derive(Debug)]
pub struct SavedModel {
    path: PathBuf,
    /// The model card, which describes the model's architecture and inputs. `None` for files
    /// written by other programs or by older Muster versions.
    pub card: Option<ModelCard>,
    /// The step of the checkpoint, or `None` if the file is not a checkpoint.
    pub step: Option<u64>,
    /// Whether names and shapes follow PyTorch's conventions.
    pub is_pytorch: bool,
    /// The floating-point tensors, by name.
    pub tensors: BTreeMap<String, StoredTensor>,
    /// The verified files of a replica group's checkpoint, for which `tensors` is empty.
    pub position_files: Vec<Bytes>,
}

/// A tensor whose data is stored in one or more files.
#[derive(Clone, Debug)]
pub struct StoredTensor {
    pub shape: Vec<usize>,
    dtype: Dtype,
    parts: Vec<Bytes>,
}

impl StoredTensor {
    /// Returns the values as f32, in row-major order.
    #[must_use]
    pub fn values(&self) -> Vec<f32> {
        fn read<const N: usize>(parts: &[Bytes], decode: impl Fn([u8; N]) -> f32) -> Vec<f32> {
            let mut values = Vec::new();
            for part in parts {
                values.extend(part.as_chunks().0.iter().copied().map(&decode));
            }
            values
        }
        match self.dtype {
            Dtype::F16 => read(&self.parts, |bytes| f16::from_le_bytes(bytes).into()),
            Dtype::BF16 => read(&self.parts, |bytes| bf16::from_le_bytes(bytes).into()),
            Dtype::F64 => read(&self.parts, |bytes| f64::from_le_bytes(bytes) as f32),
            _ => read(&self.parts, f32::from_le_bytes),
        }
    }

    fn is_complete(&self) -> bool {
        let expected = self
            .shape
            .iter()
            .try_fold(self.dtype.bitsize() / 8, |bytes, size| {
                bytes.checked_mul(*size)
            });
        expected == Some(self.parts.iter().map(Bytes::len).sum())
    }
}

impl SavedModel {
    /// Opens a model file, or the newest checkpoint in a job's folder.
    ///
    /// # Errors
    /// Returns an error if no model is found, or if it is truncated or modified.
    pub fn open(path: &Path, choice: ParameterChoice) -> Result<Self, SavedError> {
        let opened = if path.is_dir() {
            Self::from_folder(path, choice)
        } else {
            Self::from_file(path)
        };
        opened.map_err(|reason| SavedError {
            path: path.to_owned(),
            reason,
        })
    }

    /// Creates an error that names the model's path.
    #[must_use]
    pub fn error(&self, reason: impl std::fmt::Display) -> SavedError {
        SavedError {
            path: self.path.clone(),
            reason: reason.to_string(),
        }
    }

    /// Returns the BLAKE3 hash of the tensors, in hex. It does not depend on how they are split
    /// across files.
    #[must_use]
    pub fn digest(&self) -> String {
        self.hash_with_card("")
    }

    /// Checks that the tensors have the [`digest`](Self::digest) that a job recorded.
    ///
    /// # Errors
    /// Returns an error if they do not.
    pub fn check_digest(&self, digest: &str) -> Result<(), SavedError> {
        if self.digest() == digest {
            return Ok(());
        }
        Err(self.error(
            "the weights have changed since the job was submitted; restore them, or start over \
             with --fresh",
        ))
    }

    fn hash_with_card(&self, card: &str) -> String {
        let mut hasher = ModelHasher::new(card);
        for (name, tensor) in &self.tensors {
            hasher.add(name, &tensor.shape, &tensor.parts);
        }
        hasher.hex()
    }

    fn from_file(path: &Path) -> Result<Self, String> {
        let unreadable = |error| format!("{error}; expected a model file");
        let file_info = fs::metadata(path).map_err(unreadable)?;
        if !file_info.is_file() {
            return Err("this is a pipe or a device; expected a model file".to_owned());
        }
        let bytes = fs::File::open(path)
            .and_then(|file| raw::map_file(file, file_info.len()))
            .map_err(unreadable)?;
        let (metadata, tensors) = parse(&bytes)?;
        let is_checkpoint = metadata.contains_key(METADATA_KEY);
        let recorded_hash = metadata.get(HASH_KEY);
        let text = metadata
            .get(ModelCard::KEY)
            .filter(|_| is_checkpoint || recorded_hash.is_some());
        let mut model = Self {
            path: path.to_owned(),
            card: None,
            step: checkpoint_step(&metadata),
            is_pytorch: !is_checkpoint,
            tensors,
            position_files: Vec::new(),
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_unchanged = match (recorded_hash, raw::parse_file_name(&name)) {
            (Some(recorded_hash), _) => {
                *recorded_hash == model.hash_with_card(text.map_or("", String::as_str))
            }
            (None, Some((step, FileKind::Params))) => {
                file_ref(Step(step), FileKind::Params, &bytes[..].into()).name == name
            }
            (None, Some(_)) => {
                return Err(
                    "this file is only part of a checkpoint; specify the checkpoint folder \
                     or the job name"
                        .to_owned(),
                );
            }
            (None, None) => true,
        };
        if !is_unchanged {
            return Err(
                "the file was modified: its hash differs from the recorded one; copy or \
                 export it again"
                    .to_owned(),
            );
        }
        model.card = text.map(|text| ModelCard::from_json(text)).transpose()?;
        model.is_pytorch = model
            .card
            .as_ref()
            .map_or(model.is_pytorch, |card| card.pytorch);
        Ok(model)
    }

    fn from_folder(folder: &Path, choice: ParameterChoice) -> Result<Self, String> {
        let newest = || {
            super::descriptions(&folder.to_string_lossy())
                .map(|mut all| all.pop().map(|description| description.manifest))
                .map_err(|error| error_chain(&error))
        };
        loop {
            let not_found = "no checkpoint description found in this folder; use the folder that `muster \
                 train` prints when it finishes";
            let manifest = newest()?.ok_or(not_found)?;
            let model = Self::from_checkpoint(folder, &manifest, choice);
            // A running job may have deleted this checkpoint in the meantime; if so, retry.
            if model.is_ok() || newest()? == Some(manifest) {
                return model;
            }
        }
    }

    fn from_checkpoint(
        folder: &Path,
        manifest: &Manifest,
        choice: ParameterChoice,
    ) -> Result<Self, String> {
        // Files are sorted by name, so the parts of each tensor are read in order.
        let map = |is_wanted: &dyn Fn(FileKind) -> bool| -> Result<Vec<Bytes>, String> {
            let wanted = manifest
                .files
                .iter()
                .filter(|file| FileKind::from_file_name(&file.name).is_some_and(is_wanted));
            let read = wanted.map(|file| map_verified(folder, file, &manifest.files));
            read.map(|bytes| bytes.map_err(|error| error_chain(&error)))
                .collect()
        };
        let read = |is_wanted: &dyn Fn(FileKind) -> bool| -> Result<Vec<ParsedFile>, String> {
            map(is_wanted)?.iter().map(parse).collect()
        };
        let is_primary = |content| matches!(content, FileKind::Params | FileKind::Head);
        let (metadata, mut tensors) = read(&is_primary)?.pop().unwrap_or_default();
        if let Some(shapes) = raw::stored_shapes(&metadata) {
            tensors.extend(join_slices(read(&|content| !is_primary(content))?, shapes)?);
        }
        let mut card = metadata
            .get(ModelCard::KEY)
            .map(|text| ModelCard::from_json(text))
            .transpose()?;
        if let Some(card) = &mut card {
            let mut prefix = String::new();
            if let Some(best) = card
                .best
                .filter(|best| choice == ParameterChoice::Best && best.step != card.step)
            {
                card.step = best.step;
                card.metrics = Some(best);
                prefix = format!("{BEST_VECTOR}.");
                tensors.clear();
            }
            if tensors.is_empty() {
                tensors = reassemble(read(&|content| !is_primary(content))?, &prefix, card);
            }
        }
        Ok(Self {
            path: folder.to_owned(),
            card,
            step: Some(manifest.step.0),
            is_pytorch: false,
            tensors,
            position_files: map(&|content| matches!(content, FileKind::Position(_)))?,
        })
    }
}

/// The metadata and tensors of a file.
type ParsedFile = (HashMap<String, String>, BTreeMap<String, StoredTensor>);

fn checkpoint_step(metadata: &HashMap<String, String>) -> Option<u64> {
    let header: Header = serde_json::from_str(metadata.get(METADATA_KEY)?).ok()?;
    Some(header.step)
}

fn parse(bytes: &Bytes) -> Result<ParsedFile, String> {
    let unreadable = |error| match bytes[..] {
        [b'P', b'K', 3, 4, ..] => {
            "this is a zip file, as written by torch.save; expected safetensors: save the \
             model with safetensors.torch.save_model(model, \"model.safetensors\")"
                .to_owned()
        }
        [_, _, _, _, 0, 0, 0, 0, b'{', ..] => {
            format!(
                "the file is truncated or corrupt ({} bytes: {error}); copy or export it again",
                bytes.len()
            )
        }
        _ => "not a safetensors file; expected a model written by `muster export`".to_owned(),
    };
    let (_, metadata) = SafeTensors::read_metadata(bytes).map_err(unreadable)?;
    let views = SafeTensors::deserialize(bytes)
        .map_err(unreadable)?
        .tensors()
        .into_iter();
    let floats = views.filter(|(_, view)| {
        matches!(
            view.dtype(),
            Dtype::F16 | Dtype::BF16 | Dtype::F32 | Dtype::F64
        )
    });
    let tensors = floats.map(|(name, view)| {
        (
            name,
            StoredTensor {
                shape: view.shape().to_vec(),
                dtype: view.dtype(),
                parts: vec![bytes.slice_ref(view.data())],
            },
        )
    });
    Ok((
        metadata.metadata().clone().unwrap_or_default(),
        tensors.collect(),
    ))
}

/// Reassembles the parameters whose parts are stored in `files` under names that start with
/// `prefix`.
fn reassemble(
    files: Vec<ParsedFile>,
    prefix: &str,
    card: &ModelCard,
) -> BTreeMap<String, StoredTensor> {
    let mut tensors = BTreeMap::new();
    for (name, part) in files.into_iter().flat_map(|(_, tensors)| tensors) {
        let name = name
            .split('[')
            .next()
            .and_then(|name| name.strip_prefix(prefix));
        if let Some((name, shape)) = name.and_then(|name| card.parameters.get_key_value(name)) {
            let empty = StoredTensor {
                shape: shape.clone(),
                dtype: Dtype::F32,
                parts: Vec::new(),
            };
            tensors
                .entry(name.clone())
                .or_insert(empty)
                .parts
                .extend(part.parts);
        }
    }
    tensors.retain(|_, tensor| tensor.is_complete());
    tensors
}

/// Reassembles the tensors of a sliced checkpoint.
fn join_slices(
    files: Vec<ParsedFile>,
    shapes: Shapes,
) -> Result<BTreeMap<String, StoredTensor>, String> {
    let mut found = FoundSlices::new(files.into_iter().flat_map(|(_, tensors)| tensors));
    let mut tensors = BTreeMap::new();
    for (name, shape) in shapes {
        let slices = found.take(&name, &shape)?.into_iter();
        let tensor = StoredTensor {
            shape,
            dtype: Dtype::F32,
            parts: slices.flat_map(|(_, slice)| slice.parts).collect(),
        };
        if !tensor.is_complete() {
            return Err(format!("a slice of the tensor {name:?} has the wrong size"));
        }
        tensors.insert(name, tensor);
    }
    Ok(tensors)
}

/// An integrity hash over a model card and tensors sorted by name.
struct ModelHasher(blake3::Hasher);

impl ModelHasher {
    fn new(card: &str) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(card.as_bytes());
        Self(hasher)
    }

    fn add(&mut self, name: &str, shape: &[usize], parts: &[impl AsRef<[u8]>]) {
        self.0
            .update(serde_json::json!([name, shape]).to_string().as_bytes());
        for part in parts {
            self.0.update(part.as_ref());
        }
    }

    fn hex(&self) -> String {
        self.0.finalize().to_hex().to_string()
    }
}

/// Exports a model as a single file, omitting settings that contain local paths.
///
/// # Errors
/// Returns an error if a file system operation fails. An existing file is left unchanged.
pub fn export(
    path: &Path,
    mut card: ModelCard,
    mut tensors: Vec<NamedTensor<'_>>,
) -> Result<(), CheckpointError> {
    card.settings
        .retain(|key, _| key != keys::data::SOURCE.path() && key != keys::model::FROM.path());
    tensors.sort_by(|a, b| a.name.cmp(&b.name));
    let card = card.to_json();
    let mut hasher = ModelHasher::new(&card);
    for tensor in &tensors {
        let slices = tensor.slices.iter();
        let bytes: Vec<&[u8]> = slices.map(|slice| bytemuck::cast_slice(slice)).collect();
        hasher.add(&tensor.name, &tensor.shape, &bytes);
    }
    raw::replace_file(
        path,
        &raw::encode_tensors(
            &[(ModelCard::KEY, card), (HASH_KEY, hasher.hex())].into(),
            tensors,
        ),
    )
}
