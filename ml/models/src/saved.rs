//! Maps a model's parameters to and from the tensors in a model file, in either Muster's or
//! PyTorch's naming and shapes. The model's layout lists its parameters, with one entry per tensor.

use std::collections::BTreeMap;

use muster_tensor::{Device, Tensor};
use muster_trainer::checkpoint::{NamedTensor, SavedError, SavedModel, StoredTensor};
use muster_trainer::data::quoted_list;
use muster_trainer::{Entry, Layout};

use crate::family::{Family, PytorchMapping};

/// Name prefixes added by `DistributedDataParallel`, `torch.compile` and language model wrappers.
const WRAPPER_PREFIXES: [&str; 3] = ["module", "_orig_mod", "transformer"];

/// The tensors of a model file, keyed by the name of the matching layout entry.
#[derive(Debug)]
pub struct MatchedTensors {
    sources: BTreeMap<String, Source>,
    /// The names of the tensors that match no entry.
    pub(crate) unused: Vec<String>,
}

#[derive(Debug)]
struct Source {
    tensor: StoredTensor,
    added_tensor: Option<StoredTensor>,
    is_transposed: bool,
    /// The row of the tensor for each row of the entry, if they differ. `None` is a row of zeros.
    rows: Option<Vec<Option<usize>>>,
}

impl MatchedTensors {
    /// Matches every layout entry to a tensor with the expected shape.
    ///
    /// # Errors
    /// Returns an error if a tensor is missing or has the wrong shape.
    pub fn strict(
        saved: &SavedModel,
        family: &dyn Family,
        layout: &Layout,
    ) -> Result<Self, SavedError> {
        Self::new(saved, family, layout, &[], &[])
    }

    /// Matches the layout, but skips all `optional` entries if any of them is missing or has the
    /// wrong shape. `renames` holds `(old, new)` name pairs for the file's layers.
    pub(crate) fn new(
        saved: &SavedModel,
        family: &dyn Family,
        layout: &Layout,
        renames: &[(String, String)],
        optional: &[String],
    ) -> Result<Self, SavedError> {
        let mut tensors = renamed_tensors(saved, renames)?;
        let expected = layout.entries().iter().map(|entry| {
            if saved.is_pytorch {
                (entry, family.in_pytorch(entry))
            } else {
                (
                    entry,
                    PytorchMapping {
                        name: entry.name.clone(),
                        is_transposed: false,
                        added_tensor: None,
                    },
                )
            }
        });
        let expected: Vec<_> = expected.collect();
        let is_muster_order = has_muster_order(&tensors, &expected);
        let mut sources = BTreeMap::new();
        let mut missing = Vec::new();
        for (entry, stored_as) in expected {
            let is_transposed = stored_as.is_transposed && !is_muster_order;
            let shape = shape_of(entry, is_transposed);
            match tensors.remove(&stored_as.name) {
                Some(tensor) if tensor.shape == shape => {
                    let added_tensor = stored_as.added_tensor.and_then(|name| tensors.remove(name));
                    if let Some(name) = stored_as.added_tensor
                        && added_tensor
                            .as_ref()
                            .is_none_or(|tensor| tensor.shape != shape)
                    {
                        return Err(saved.error(format!(
                            "{} needs a matching {name} of shape {shape:?}; save the complete \
                             state_dict of the model",
                            stored_as.name
                        )));
                    }
                    sources.insert(
                        entry.name.clone(),
                        Source {
                            tensor,
                            added_tensor,
                            is_transposed,
                            rows: None,
                        },
                    );
                }
                _ if optional.contains(&entry.name) => {}
                Some(tensor) => {
                    return Err(saved.error(format!(
                        "{} has shape {:?}, expected {shape:?}; use the same model options \
                         and input features as the saved model",
                        stored_as.name, tensor.shape
                    )));
                }
                None => missing.push(stored_as.name),
            }
        }
        let mut matched = Self {
            sources,
            unused: tensors.into_keys().collect(),
        };
        if !missing.is_empty() {
            let hint = match &matched.unused[..] {
                [] => "use the same model options as the saved model".to_owned(),
                unused => format!(
                    "the file has {}: use model.rename to rename layers, e.g. [\"0=fc1\"]",
                    quoted_list(unused)
                ),
            };
            return Err(saved.error(format!(
                "missing {} for model family {:?}; {hint}",
                quoted_list(&missing),
                family.name()
            )));
        }
        if !matched.contains_all(optional) {
            matched.remove(optional);
        }
        Ok(matched)
    }

    pub(crate) fn contains_all(&self, entries: &[String]) -> bool {
        entries.iter().all(|name| self.sources.contains_key(name))
    }

    pub(crate) fn remove(&mut self, entries: &[String]) {
        self.sources.retain(|name, _| !entries.contains(name));
    }

    /// Takes each row of an entry from the given row of its tensor, which must exist, or from zeros.
    pub(crate) fn select_rows(&mut self, entry: &str, rows: Vec<Option<usize>>) {
        if let Some(source) = self.sources.get_mut(entry) {
            source.rows = Some(rows);
        }
    }

    /// Returns the values for `entry`, or `None` if it was skipped.
    #[must_use]
    pub fn values(&self, entry: &Entry) -> Option<Vec<f32>> {
        let Source {
            tensor,
            added_tensor,
            is_transposed,
            rows,
        } = self.sources.get(&entry.name)?;
        let mut values = tensor.values();
        for (value, other) in values
            .iter_mut()
            .zip(added_tensor.iter().flat_map(StoredTensor::values))
        {
            *value += other;
        }
        if let Some(rows) = rows {
            let width: usize = tensor.shape[1..].iter().product();
            let zeros = vec![0.0; width];
            let row =
                |row: &Option<usize>| row.map_or(&zeros[..], |row| &values[row * width..][..width]);
            return Some(rows.iter().flat_map(row).copied().collect());
        }
        Some(if *is_transposed {
            transpose(values, &tensor.shape)
        } else {
            values
        })
    }
}

/// Converts a parameter to the tensors that PyTorch expects for it.
#[must_use]
pub fn for_pytorch(
    family: &dyn Family,
    entry: &Entry,
    values: Vec<f32>,
) -> Vec<NamedTensor<'static>> {
    let PytorchMapping {
        name,
        is_transposed,
        added_tensor,
    } = family.in_pytorch(entry);
    let values = if is_transposed {
        transpose(values, &entry.shape)
    } else {
        values
    };
    let zeros = added_tensor.map(|name| (name.to_owned(), vec![0.0; entry.len()]));
    let tensors = [(name, values)].into_iter().chain(zeros);
    tensors
        .map(|(name, values)| NamedTensor::new(name, shape_of(entry, is_transposed), values.into()))
        .collect()
}

/// Strips the `layer` prefix from a parameter name. Returns `None` if the parameter belongs to
/// another layer.
pub(crate) fn strip_layer_prefix<'a>(name: &'a str, layer: &str) -> Option<&'a str> {
    name.strip_prefix(layer)
        .filter(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the tensors of a model file, keyed by their names after `renames`.
fn renamed_tensors(
    saved: &SavedModel,
    renames: &[(String, String)],
) -> Result<BTreeMap<String, StoredTensor>, SavedError> {
    let tensors: BTreeMap<_, _> = saved
        .tensors
        .iter()
        .map(|(name, tensor)| (apply_renames(name, renames), tensor.clone()))
        .collect();
    let layer_exists = |pair: &(String, String)| {
        saved.tensors.keys().any(|name| {
            strip_layer_prefix(&apply_renames(name, &[]), &pair.0)
                .or(strip_layer_prefix(name, &pair.0))
                .is_some()
        })
    };
    if !renames.iter().all(layer_exists) || tensors.len() < saved.tensors.len() {
        let names: Vec<String> = saved.tensors.keys().cloned().collect();
        return Err(saved.error(format!(
            "model.rename refers to a layer that does not exist, or maps two layers to \
             the same name; the file has {}",
            quoted_list(&names)
        )));
    }
    Ok(tensors)
}

/// Whether the matrices that PyTorch would transpose are stored as `[inputs, outputs]`, like
/// Muster's. The published GPT-2 weights are. Only non-square matrices show the order.
fn has_muster_order(
    tensors: &BTreeMap<String, StoredTensor>,
    expected: &[(&Entry, PytorchMapping)],
) -> bool {
    let non_square = expected
        .iter()
        .filter(|(entry, stored_as)| stored_as.is_transposed && entry.shape[0] != entry.shape[1]);
    let shapes_match: Vec<bool> = non_square
        .map(|(entry, stored_as)| {
            tensors
                .get(&stored_as.name)
                .is_some_and(|tensor| tensor.shape == entry.shape)
        })
        .collect();
    shapes_match.len() > 2 && !shapes_match.contains(&false)
}

fn apply_renames(name: &str, renames: &[(String, String)]) -> String {
    let unwrapped = name
        .split('.')
        .skip_while(|part| WRAPPER_PREFIXES.contains(part))
        .collect::<Vec<_>>()
        .join(".");
    let new = |(old, new): &(String, String)| {
        Some(format!(
            "{new}{}",
            strip_layer_prefix(&unwrapped, old).or_else(|| strip_layer_prefix(name, old))?
        ))
    };
    renames.iter().find_map(new).unwrap_or(unwrapped)
}

fn shape_of(entry: &Entry, is_transposed: bool) -> Vec<usize> {
    if is_transposed {
        entry.shape.iter().rev().copied().collect()
    } else {
        entry.shape.clone()
    }
}

fn transpose(values: Vec<f32>, shape: &[usize]) -> Vec<f32> {
    let matrix = Tensor::new(values, [shape[0], shape[1]], &Device::Host);
    matrix
        .transpose()
        .into_vec()
        .expect("invariant: a tensor on the host can be read")
}
