//! Between the entries of a layout and the tensors of a file, which has them as Muster does or as PyTorch does.

use std::collections::BTreeMap;

use muster_tensor::{Device, Tensor};
use muster_trainer::checkpoint::{Named, SavedError, SavedModel, Stored};
use muster_trainer::data::listed;
use muster_trainer::{Entry, Layout};

use crate::family::{Family, InPytorch};

/// What `DistributedDataParallel`, `torch.compile` and language models put before names.
const WRAPPERS: [&str; 3] = ["module", "_orig_mod", "transformer"];

/// The tensors of a file, by the names of the entries that they are for.
#[derive(Debug)]
pub struct Matched {
    sources: BTreeMap<String, Source>,
    /// The file's other tensors.
    pub(crate) unused: Vec<String>,
}

#[derive(Debug)]
struct Source {
    tensor: Stored,
    summand: Option<Stored>,
    is_transposed: bool,
}

impl Matched {
    /// Finds all entries, with their shapes.
    ///
    /// # Errors
    /// With what the file lacks.
    pub fn whole(
        saved: &SavedModel,
        family: &dyn Family,
        layout: &Layout,
    ) -> Result<Self, SavedError> {
        Self::new(saved, family, layout, &[], &[])
    }

    /// The same, but the entries `optional` are left out together where one is not there with its shape. `renamed` are
    /// layers of the file, each with the name that it is to have.
    pub(crate) fn new(
        saved: &SavedModel,
        family: &dyn Family,
        layout: &Layout,
        renamed: &[(String, String)],
        optional: &[String],
    ) -> Result<Self, SavedError> {
        let mut tensors: BTreeMap<_, _> = saved
            .tensors
            .iter()
            .map(|(name, tensor)| (rename(name, renamed), tensor.clone()))
            .collect();
        let is_there = |pair: &(String, String)| {
            saved.tensors.keys().any(|name| {
                inside(&rename(name, &[]), &pair.0)
                    .or(inside(name, &pair.0))
                    .is_some()
            })
        };
        if !renamed.iter().all(is_there) || tensors.len() < saved.tensors.len() {
            let names: Vec<String> = saved.tensors.keys().cloned().collect();
            return Err(saved.fault(format!(
                "model.rename names a layer that is not there, \
                 or two layers get one name; it has {}",
                listed(&names)
            )));
        }
        let wanted = layout.entries().iter().map(|entry| match saved.is_pytorch {
            true => (entry, family.in_pytorch(entry)),
            false => (
                entry,
                InPytorch {
                    name: entry.name.clone(),
                    is_transposed: false,
                    summand: None,
                },
            ),
        });
        let wanted: Vec<_> = wanted.collect();
        // GPT-2's published layers are `[inputs, outputs]`, as ours are: those that are no squares tell.
        let telling = wanted
            .iter()
            .filter(|(entry, theirs)| theirs.is_transposed && entry.shape[0] != entry.shape[1]);
        let are_as_ours: Vec<bool> = telling
            .map(|(entry, theirs)| {
                tensors
                    .get(&theirs.name)
                    .is_some_and(|one| one.shape == entry.shape)
            })
            .collect();
        let is_as_ours = are_as_ours.len() > 2 && !are_as_ours.contains(&false);
        let (mut sources, mut absent) = (BTreeMap::new(), Vec::new());
        for (entry, theirs) in wanted {
            let is_transposed = theirs.is_transposed && !is_as_ours;
            let shape = shape_of(entry, is_transposed);
            match tensors.remove(&theirs.name) {
                Some(tensor) if tensor.shape == shape => {
                    let summand = theirs.summand.and_then(|name| tensors.remove(name));
                    sources.insert(
                        entry.name.clone(),
                        Source {
                            tensor,
                            summand,
                            is_transposed,
                        },
                    );
                }
                _ if optional.contains(&entry.name) => {}
                Some(tensor) => {
                    return Err(saved.fault(format!(
                        "{} has the shape {:?}, expected {shape:?}; give the job the options and the features of that model",
                        theirs.name, tensor.shape
                    )));
                }
                None => absent.push(theirs.name),
            }
        }
        let mut matched = Self {
            sources,
            unused: tensors.into_keys().collect(),
        };
        if !absent.is_empty() {
            let advice = match &matched.unused[..] {
                [] => "give the job the options of that model".to_owned(),
                unused => format!(
                    "it has {}: model.rename gives layers other names, e.g. [\"0=fc1\"]",
                    listed(unused)
                ),
            };
            return Err(saved.fault(format!(
                "it lacks {} of this {:?}; {advice}",
                listed(&absent),
                family.name()
            )));
        }
        if !matched.has(optional) {
            matched.leave_out(optional);
        }
        Ok(matched)
    }

    pub(crate) fn has(&self, entries: &[String]) -> bool {
        entries.iter().all(|name| self.sources.contains_key(name))
    }

    pub(crate) fn leave_out(&mut self, entries: &[String]) {
        self.sources.retain(|name, _| !entries.contains(name));
    }

    /// The values of an entry, unless it is left out.
    #[must_use]
    pub fn values(&self, entry: &Entry) -> Option<Vec<f32>> {
        let Source {
            tensor,
            summand,
            is_transposed,
        } = self.sources.get(&entry.name)?;
        let mut values = tensor.values();
        for (value, other) in values
            .iter_mut()
            .zip(summand.iter().flat_map(Stored::values))
        {
            *value += other;
        }
        Some(if *is_transposed {
            transposed(values, &tensor.shape)
        } else {
            values
        })
    }
}

/// The tensors that PyTorch has for an entry.
#[must_use]
pub fn for_pytorch(family: &dyn Family, entry: &Entry, values: Vec<f32>) -> Vec<Named<'static>> {
    let InPytorch {
        name,
        is_transposed,
        summand,
    } = family.in_pytorch(entry);
    let values = if is_transposed {
        transposed(values, &entry.shape)
    } else {
        values
    };
    let zeros = summand.map(|name| (name.to_owned(), vec![0.0; entry.len()]));
    let all = [(name, values)].into_iter().chain(zeros);
    all.map(|(name, values)| Named::new(name, shape_of(entry, is_transposed), values.into()))
        .collect()
}

/// What is left of a name behind a layer's; `None` where it is of another layer.
pub(crate) fn inside<'a>(name: &'a str, layer: &str) -> Option<&'a str> {
    name.strip_prefix(layer)
        .filter(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn rename(name: &str, renamed: &[(String, String)]) -> String {
    let bare = name
        .split('.')
        .skip_while(|part| WRAPPERS.contains(part))
        .collect::<Vec<_>>()
        .join(".");
    let new = |(old, new): &(String, String)| {
        Some(format!(
            "{new}{}",
            inside(&bare, old).or_else(|| inside(name, old))?
        ))
    };
    renamed.iter().find_map(new).unwrap_or(bare)
}

fn shape_of(entry: &Entry, is_transposed: bool) -> Vec<usize> {
    match is_transposed {
        true => entry.shape.iter().rev().copied().collect(),
        false => entry.shape.clone(),
    }
}

fn transposed(values: Vec<f32>, shape: &[usize]) -> Vec<f32> {
    let matrix = Tensor::new(values, [shape[0], shape[1]], &Device::Host);
    matrix
        .transpose()
        .into_vec()
        .expect("invariant: the host can be read")
}
