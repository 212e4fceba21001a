//! Read-only f32 values that several threads can hold without copying them.

use std::borrow::Borrow;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

/// A reference-counted slice of host memory. It is backed either by a vector or by borrowed memory,
/// which must stay unchanged until the last clone is dropped.
#[derive(Clone)]
pub struct SharedValues(Arc<dyn AsRef<[f32]> + Send + Sync>);

impl SharedValues {
    /// Wraps the values of `owner` without copying them.
    pub fn new(owner: impl AsRef<[f32]> + Send + Sync + 'static) -> Self {
        Self(Arc::new(owner))
    }

    /// Wraps `range` of a copy-on-write vector without copying it.
    #[must_use]
    pub fn slice(values: Arc<Vec<f32>>, range: Range<usize>) -> Self {
        struct Slice(Arc<Vec<f32>>, Range<usize>);
        impl AsRef<[f32]> for Slice {
            fn as_ref(&self) -> &[f32] {
                &self.0[self.1.clone()]
            }
        }
        Self::new(Slice(values, range))
    }

    /// Returns the BLAKE3 hash of the little-endian values, in hex.
    #[must_use]
    pub fn hash(&self) -> String {
        blake3::hash(bytemuck::cast_slice(self)).to_string()
    }
}

impl Deref for SharedValues {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        (*self.0).as_ref()
    }
}

impl AsRef<[f32]> for SharedValues {
    fn as_ref(&self) -> &[f32] {
        self
    }
}

impl Borrow<[f32]> for SharedValues {
    fn borrow(&self) -> &[f32] {
        self
    }
}

impl PartialEq for SharedValues {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for SharedValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedValues({} elements)", self.len())
    }
}
