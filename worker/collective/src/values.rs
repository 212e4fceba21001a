//! Reference-counted vectors that are shared without copying, and the pool that recycles their
//! memory.

use std::borrow::Cow;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::{Arc, Mutex, PoisonError};

use muster_cluster::tree::IndexRange;
use pulp::Arch;

use crate::slots::SlotGuard;

/// A rank's partial sum: the sum of the gradients of a range of shards.
#[derive(Debug, PartialEq)]
pub struct Subtree<V = Vec<f32>> {
    /// The summed shards. They form one node of the canonical tree, the binary tree that fixes the
    /// order of additions.
    pub range: IndexRange,
    /// The sum: one value per model parameter.
    pub values: Arc<V>,
}

impl<V> Clone for Subtree<V> {
    fn clone(&self) -> Self {
        Self {
            range: self.range,
            values: Arc::clone(&self.values),
        }
    }
}

/// A vector that an accumulator can sum, in host or device memory.
pub trait Summand: Sized {
    /// Returns the number of elements.
    fn num_elements(&self) -> usize;

    /// Returns `left + right`, with each element rounded once. Reuses the memory of `left` unless
    /// it is shared: an operation, even a failed one, may still be sending it.
    fn sum(left: Arc<Self>, right: Arc<Self>, pool: &Pool) -> Arc<Self>;

    /// Returns the vector's memory to the pool if this is the last reference.
    fn recycle(vector: Arc<Self>, pool: &Pool);
}

impl Summand for Vec<f32> {
    fn num_elements(&self) -> usize {
        self.len()
    }

    fn sum(mut left: Arc<Self>, right: Arc<Self>, pool: &Pool) -> Arc<Self> {
        let sum = if let Some(sum) = Arc::get_mut(&mut left) {
            add_to(sum, &right);
            left
        } else {
            let mut sum = pool.take(left.len());
            add_into(&mut sum, &left, &right);
            Arc::new(sum)
        };
        pool.recycle_shared(right);
        sum
    }

    fn recycle(vector: Arc<Self>, pool: &Pool) {
        pool.recycle_shared(vector);
    }
}

/// A range of a shared vector.
#[derive(Clone)]
pub struct Values {
    storage: Storage,
    range: Range<usize>,
    /// The pool that receives the vector after its last use, and that supplies buffers for sums.
    pool: Option<Pool>,
}

#[derive(Clone)]
enum Storage {
    Vector(Arc<Vec<f32>>),
    /// A shared memory slot that a rank on the same host has filled.
    Slot(Arc<SlotGuard>),
    /// Memory that the caller owns.
    Borrowed(Arc<dyn AsRef<[f32]> + Send + Sync>),
}

impl Drop for Values {
    fn drop(&mut self) {
        if let (Some(pool), Storage::Vector(storage)) = (&self.pool, &mut self.storage)
            && let Some(storage) = Arc::get_mut(storage)
        {
            pool.recycle(std::mem::take(storage));
        }
    }
}

impl Values {
    /// Wraps an entire vector.
    #[must_use]
    pub fn new(values: Vec<f32>) -> Self {
        let range = 0..values.len();
        Self {
            storage: Storage::Vector(Arc::new(values)),
            range,
            pool: None,
        }
    }

    /// Wraps values without copying them. `owner` is dropped once nothing reads them any more.
    pub fn borrowed(owner: impl AsRef<[f32]> + Send + Sync + 'static) -> Self {
        Self {
            range: 0..owner.as_ref().len(),
            storage: Storage::Borrowed(Arc::new(owner)),
            pool: None,
        }
    }

    /// Wraps an entire vector that was taken from `pool`.
    pub(crate) fn from_pool(values: Vec<f32>, pool: Pool) -> Self {
        let mut values = Self::new(values);
        values.pool = Some(pool);
        values
    }

    /// Wraps the first `len` values of `slot`, which must hold at least that many.
    pub(crate) fn from_slot(slot: SlotGuard, len: usize, pool: Pool) -> Self {
        Self {
            storage: Storage::Slot(Arc::new(slot)),
            range: 0..len,
            pool: Some(pool),
        }
    }

    /// Wraps `range` of a shared vector. The range must be in bounds.
    pub(crate) fn slice(storage: &Arc<Vec<f32>>, range: Range<usize>) -> Self {
        debug_assert!(range.end <= storage.len(), "the slice is within the vector");
        Self {
            storage: Storage::Vector(Arc::clone(storage)),
            range,
            pool: None,
        }
    }

    /// Returns a subrange of these values. The range must be in bounds.
    pub(crate) fn subrange(&self, range: Range<usize>) -> Self {
        let mut values = self.clone();
        values.range = self.range.start + range.start..self.range.start + range.end;
        values
    }

    /// Returns `left + right`, reusing the memory of an unshared operand if there is one.
    pub(crate) fn add(mut left: Values, mut right: Values) -> Values {
        if let Some(sum) = left.as_unique_mut() {
            add_to(sum, &right);
            left
        } else if let Some(sum) = right.as_unique_mut() {
            add_to(sum, &left);
            right
        } else {
            Self::add_in_order(&left, &right)
        }
    }

    /// Returns `left + right` in another vector. Unlike [`Self::add`], this is bitwise identical on
    /// every rank even for two NaNs, whose sum depends on the order of the operands.
    pub(crate) fn add_in_order(left: &Values, right: &Values) -> Values {
        let pool = left.pool.as_ref().or(right.pool.as_ref());
        let pool = pool.cloned().unwrap_or_default();
        let mut sum = pool.take(left.len());
        add_into(&mut sum, left, right);
        Values::from_pool(sum, pool)
    }

    /// Returns the values as a mutable slice if they are not shared.
    fn as_unique_mut(&mut self) -> Option<&mut [f32]> {
        match &mut self.storage {
            Storage::Vector(storage) => Some(&mut Arc::get_mut(storage)?[self.range.clone()]),
            Storage::Slot(_) | Storage::Borrowed(_) => None,
        }
    }
}

impl Deref for Values {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        let storage: &[f32] = match &self.storage {
            Storage::Vector(storage) => storage,
            Storage::Slot(slot) => bytemuck::cast_slice(slot.payload()),
            Storage::Borrowed(owner) => (**owner).as_ref(),
        };
        &storage[self.range.clone()]
    }
}

/// Computes `sum += other` with the CPU's widest SIMD instructions, which round like scalar ones.
pub(crate) fn add_to(sum: &mut [f32], other: &[f32]) {
    Arch::new().dispatch(
        #[inline(always)]
        || {
            for (sum, other) in sum.iter_mut().zip(other) {
                *sum += *other;
            }
        },
    );
}

/// Computes `sum = left + right`, like [`add_to`].
fn add_into(sum: &mut [f32], left: &[f32], right: &[f32]) {
    Arch::new().dispatch(
        #[inline(always)]
        || {
            for ((sum, left), right) in sum.iter_mut().zip(left).zip(right) {
                *sum = *left + *right;
            }
        },
    );
}

/// Returns the values in wire format (little-endian), without copying on little-endian CPUs.
pub(crate) fn le_bytes(values: &[f32]) -> Cow<'_, [u8]> {
    if cfg!(target_endian = "little") {
        Cow::Borrowed(bytemuck::cast_slice(values))
    } else {
        let bytes = values.iter().flat_map(|value| value.to_le_bytes());
        Cow::Owned(bytes.collect())
    }
}

impl fmt::Debug for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Values({} elements)", self.len())
    }
}

impl PartialEq for Values {
    /// Compares bit patterns, so that a NaN equals itself.
    fn eq(&self, other: &Self) -> bool {
        self.iter()
            .map(|v| v.to_bits())
            .eq(other.iter().map(|v| v.to_bits()))
    }
}

/// A pool of vectors that are reused across steps. A fresh multi-megabyte vector must be mapped and
/// faulted in page by page, which costs as much as summing it.
///
/// Clones share one pool.
#[derive(Clone, Default)]
pub struct Pool {
    spare: Arc<Mutex<Vec<Vec<f32>>>>,
    is_disabled: bool,
}

/// The maximum number of spare vectors; any excess is freed. A step needs one per tree level and
/// one for the result.
const MAX_SPARE: usize = 16;

impl Pool {
    /// Creates a pool that keeps no spare vectors, for callers that recycle vectors but never take
    /// any.
    #[must_use]
    pub fn without_spares() -> Self {
        Self {
            is_disabled: true,
            ..Self::default()
        }
    }

    /// Returns a vector of `num_elements` values with unspecified contents.
    #[must_use]
    pub fn take(&self, num_elements: usize) -> Vec<f32> {
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        // The newest vector is the most likely to be in the CPU cache.
        let found = spare
            .iter()
            .rposition(|values| values.len() == num_elements);
        found
            .map(|index| spare.remove(index))
            .unwrap_or_else(|| vec![0.0; num_elements])
    }

    /// Returns a vector to the pool.
    pub fn recycle(&self, values: Vec<f32>) {
        if values.is_empty() || self.is_disabled {
            return;
        }
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        if spare.len() >= MAX_SPARE {
            // Evict the oldest vector, whose length may be obsolete.
            spare.remove(0);
        }
        spare.push(values);
    }

    /// Returns a shared vector to the pool if this is the last reference.
    pub fn recycle_shared(&self, values: Arc<Vec<f32>>) {
        if let Ok(values) = Arc::try_unwrap(values) {
            self.recycle(values);
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        write!(f, "Pool({} spare)", spare.len())
    }
}
