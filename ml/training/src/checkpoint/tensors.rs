//! A deterministic safetensors writer. The `safetensors` crate writes metadata in arbitrary order,
//! but equal states must encode to identical bytes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::json;

use super::File;

/// A named tensor to be written to a file.
#[derive(Debug)]
pub struct NamedTensor<'a> {
    /// The name in the file.
    pub name: String,
    /// The size of each dimension.
    pub shape: Vec<usize>,
    /// The values, as consecutive slices.
    pub slices: Vec<Cow<'a, [f32]>>,
}

impl<'a> NamedTensor<'a> {
    /// Creates a tensor from `values` in row-major order.
    #[must_use]
    pub fn new(name: String, shape: Vec<usize>, values: Cow<'a, [f32]>) -> Self {
        Self::from_slices(name, shape, [values])
    }

    /// Like [`Self::new`], for values that are not contiguous in memory.
    pub(super) fn from_slices(
        name: String,
        shape: Vec<usize>,
        slices: impl IntoIterator<Item = Cow<'a, [f32]>>,
    ) -> Self {
        Self {
            name,
            shape,
            slices: slices.into_iter().collect(),
        }
    }

    fn num_bytes(&self) -> usize {
        self.slices.iter().map(|slice| size_of_val(&**slice)).sum()
    }
}

/// Encodes a safetensors file, with the tensors sorted by name.
#[must_use]
pub fn file<'a>(metadata: &BTreeMap<&str, String>, mut tensors: Vec<NamedTensor<'a>>) -> File<'a> {
    tensors.sort_by(|a, b| a.name.cmp(&b.name));
    let mut members = vec![format!(r#""__metadata__":{}"#, json!(metadata))];
    let mut start = 0;
    for tensor in &tensors {
        let name = json!(tensor.name);
        let shape = json!(tensor.shape);
        let end = start + tensor.num_bytes();
        members.push(format!(
            r#"{name}:{{"dtype":"F32","shape":{shape},"data_offsets":[{start},{end}]}}"#
        ));
        start = end;
    }
    let mut text = format!("{{{}}}", members.join(",")).into_bytes();
    text.resize(text.len().next_multiple_of(8), b' ');
    let header = [&(text.len() as u64).to_le_bytes()[..], &text].concat();
    let slices = tensors.into_iter().flat_map(|tensor| tensor.slices);
    let values = slices.map(|slice| match slice {
        Cow::Borrowed(values) => Cow::Borrowed(bytemuck::cast_slice(values)),
        Cow::Owned(values) => Cow::Owned(bytemuck::cast_slice(&values).to_vec()),
    });
    File::new(std::iter::once(Cow::Owned(header)).chain(values))
}
