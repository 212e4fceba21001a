//! Parses the file of one position of a replica group. The `safetensors` crate would reject a file
//! with a complex tensor, such as the rotary embeddings of many language models.

use std::collections::BTreeMap;

use muster_trainer::checkpoint::Bytes;
use serde::Deserialize;
use serde_json::Value;

const VERSION: u64 = 1;

/// The content of a position's file.
#[derive(Debug)]
pub(super) struct PositionFile {
    pub(super) position: usize,
    pub(super) group_size: usize,
    /// The `state_dict` keys that are not stored.
    pub(super) missing: Vec<String>,
    pub(super) parts: BTreeMap<String, Part>,
}

/// A box that lies within a whole tensor, with exactly its values.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) info: TensorInfo,
    pub(super) dtype: String,
    pub(super) element_bytes: usize,
    pub(super) whole_bytes: usize,
    pub(super) offsets: Vec<usize>,
    sizes: Vec<usize>,
    pub(super) data: Bytes,
}

/// A tensor's record in the metadata.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct TensorInfo {
    pub(super) kind: Kind,
    pub(super) role: Role,
    /// The shape of the whole tensor.
    pub(super) shape: Vec<usize>,
    /// The `state_dict` keys of a parameter or buffer.
    #[serde(default)]
    pub(super) keys: Vec<String>,
    /// The representation of a value in the optimizer state.
    #[serde(default)]
    pub(super) form: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Parameter,
    Buffer,
    Optimizer,
    Objects,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    Owner,
    /// The tensor's placements declare the part to be equal to its owner's.
    Replica,
    /// A lower position has the same part, possibly with other values.
    Duplicate,
}

#[derive(Deserialize)]
struct GroupJson {
    position: usize,
    group_size: usize,
    missing: Vec<String>,
    tensors: BTreeMap<String, TensorInfo>,
}

#[derive(Deserialize)]
struct StoredJson {
    dtype: String,
    shape: Vec<usize>,
    data_offsets: (usize, usize),
}

impl PositionFile {
    pub(super) fn parse(bytes: &Bytes) -> Result<Self, String> {
        let invalid = |what: &str| format!("a file of the checkpoint has an invalid {what}");
        let (header, data) = split(bytes).ok_or_else(|| invalid("header"))?;
        let metadata = |key: &str| {
            let text = header["__metadata__"][key].as_str().unwrap_or_default();
            serde_json::from_str::<Value>(text).map_err(|_| invalid(key))
        };
        let group = metadata("muster.group")?;
        if group["version"].as_u64() != Some(VERSION) {
            return Err(format!(
                "the checkpoint has format version {}, but this version of Muster reads only up \
                 to version {VERSION}; upgrade Muster",
                group["version"]
            ));
        }
        let group = GroupJson::deserialize(&group).map_err(|_| invalid("muster.group"))?;
        let sharding = metadata("DCP_SHARDING_INFO")?;
        let mut parts = BTreeMap::new();
        for (name, info) in group.tensors {
            let part = Part::new(info, &header[&name], &sharding[&name], &data);
            let part = part.ok_or_else(|| invalid(&format!("tensor {name:?}")))?;
            parts.insert(name, part);
        }
        Ok(Self {
            position: group.position,
            group_size: group.group_size,
            missing: group.missing,
            parts,
        })
    }
}

impl Part {
    fn new(info: TensorInfo, stored: &Value, sharding: &Value, data: &Bytes) -> Option<Self> {
        let stored = StoredJson::deserialize(stored).ok()?;
        let offsets = Vec::<usize>::deserialize(&sharding["saved_offsets"]).ok()?;
        let element_bytes: usize = match stored.dtype.as_str() {
            "F64" | "I64" | "U64" | "C64" => 8,
            "F32" | "I32" | "U32" => 4,
            "F16" | "BF16" | "I16" | "U16" => 2,
            "F8_E4M3" | "F8_E5M2" | "I8" | "U8" | "BOOL" => 1,
            _ => return None,
        };
        let num_bytes =
            |sizes: &[usize]| (sizes.iter().copied()).try_fold(element_bytes, usize::checked_mul);
        let sizes = stored.shape;
        let (start, end) = stored.data_offsets;
        let fits = |dim: usize| info.shape[dim].checked_sub(offsets[dim]) >= Some(sizes[dim]);
        let is_valid = [offsets.len(), sizes.len()] == [info.shape.len(); 2]
            && (0..sizes.len()).all(fits)
            && data.get(start..end)?.len() == num_bytes(&sizes)?;
        is_valid.then_some(Self {
            whole_bytes: num_bytes(&info.shape)?,
            data: data.slice_ref(data.get(start..end)?),
            dtype: stored.dtype,
            info,
            element_bytes,
            offsets,
            sizes,
        })
    }

    /// Copies the values to their places in the row-major bytes of the whole tensor.
    pub(super) fn copy_into(&self, whole: &mut [u8]) {
        if self.data.is_empty() {
            return;
        }
        let row_len = self.sizes.last().copied().unwrap_or(1);
        for (index, row) in self.data.chunks(row_len * self.element_bytes).enumerate() {
            let mut rest = index * row_len;
            let mut stride = self.element_bytes;
            let mut start = 0;
            for (dim, size) in self.sizes.iter().enumerate().rev() {
                start += (self.offsets[dim] + rest % size) * stride;
                rest /= size;
                stride *= self.info.shape[dim];
            }
            whole[start..][..row.len()].copy_from_slice(row);
        }
    }
}

/// Splits a safetensors file into its header and its data.
fn split(bytes: &Bytes) -> Option<(Value, Bytes)> {
    let (len, rest) = bytes.split_first_chunk::<8>()?;
    let (header, data) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)?;
    Some((serde_json::from_slice(header).ok()?, bytes.slice_ref(data)))
}
