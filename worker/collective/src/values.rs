//! Vectors that are shared instead of copied, and the pool that their memory goes back to.

use std::borrow::Cow;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::{Arc, Mutex, PoisonError};

use muster_cluster::tree::Run;
use pulp::Arch;

use crate::slots::Lent;

/// The sum of one aligned subtree of shards, as a rank holds it.
#[derive(Debug, PartialEq)]
pub struct Subtree<V = Vec<f32>> {
    /// The shards that are summed; a node of the canonical tree.
    pub run: Run,
    /// The sum: one value per element of the arena.
    pub values: Arc<V>,
}

impl<V> Clone for Subtree<V> {
    fn clone(&self) -> Self {
        Self {
            run: self.run,
            values: Arc::clone(&self.values),
        }
    }
}

/// A vector that an accumulator adds up, wherever it is.
pub trait Summand: Sized {
    /// The number of elements.
    fn num_elements(&self) -> usize;

    /// `left + right`, each element rounded once, in the memory of `left` unless somebody else sees
    /// it: an operation, even one that has failed, may still be sending it.
    fn sum(left: Arc<Self>, right: Arc<Self>, pool: &Pool) -> Arc<Self>;

    /// Gives the vector's memory back to the pool, if nobody else holds the vector.
    fn give_back(vector: Arc<Self>, pool: &Pool);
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
        pool.give_shared(right);
        sum
    }

    fn give_back(vector: Arc<Self>, pool: &Pool) {
        pool.give_shared(vector);
    }
}

/// A range of a shared vector.
#[derive(Clone)]
pub struct Values {
    whole: Whole,
    range: Range<usize>,
    /// Where the vector goes when nobody needs it any more, and where one for a sum comes from.
    home: Option<Pool>,
}

#[derive(Clone)]
enum Whole {
    Vector(Arc<Vec<f32>>),
    /// Where a rank of the same host has written them.
    Slot(Arc<Lent>),
}

impl Drop for Values {
    fn drop(&mut self) {
        if let (Some(home), Whole::Vector(whole)) = (&self.home, &mut self.whole)
            && let Some(whole) = Arc::get_mut(whole)
        {
            home.give(std::mem::take(whole));
        }
    }
}

impl Values {
    /// All of `values`.
    #[must_use]
    pub fn new(values: Vec<f32>) -> Self {
        let range = 0..values.len();
        Self {
            whole: Whole::Vector(Arc::new(values)),
            range,
            home: None,
        }
    }

    /// All of `values`, which were taken from `home`.
    pub(crate) fn of_pool(values: Vec<f32>, home: Pool) -> Self {
        let mut values = Self::new(values);
        values.home = Some(home);
        values
    }

    /// The first `len` values in `slot`, which holds them.
    pub(crate) fn of_slot(slot: Lent, len: usize, home: Pool) -> Self {
        Self {
            whole: Whole::Slot(Arc::new(slot)),
            range: 0..len,
            home: Some(home),
        }
    }

    /// The elements `range` of `whole`, which holds them.
    pub(crate) fn slice(whole: &Arc<Vec<f32>>, range: Range<usize>) -> Self {
        debug_assert!(range.end <= whole.len(), "a slice lies inside its vector");
        Self {
            whole: Whole::Vector(Arc::clone(whole)),
            range,
            home: None,
        }
    }

    /// The elements `range` of these, which hold them.
    pub(crate) fn part(&self, range: Range<usize>) -> Self {
        let mut part = self.clone();
        part.range = self.range.start + range.start..self.range.start + range.end;
        part
    }

    /// `left + right`, in the memory of one of them that nobody else holds, if there is one.
    pub(crate) fn add(mut left: Values, mut right: Values) -> Values {
        if let Some(sum) = left.exclusive() {
            add_to(sum, &right);
            left
        } else if let Some(sum) = right.exclusive() {
            add_to(sum, &left);
            right
        } else {
            let home = left.home.as_ref().or(right.home.as_ref());
            let home = home.cloned().unwrap_or_default();
            let mut sum = home.take(left.len());
            add_into(&mut sum, &left, &right);
            Values::of_pool(sum, home)
        }
    }

    /// The values for writing, if nobody else can see them.
    fn exclusive(&mut self) -> Option<&mut [f32]> {
        match &mut self.whole {
            Whole::Vector(whole) => Some(&mut Arc::get_mut(whole)?[self.range.clone()]),
            Whole::Slot(_) => None,
        }
    }
}

impl Deref for Values {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        let whole: &[f32] = match &self.whole {
            Whole::Vector(whole) => whole,
            Whole::Slot(slot) => bytemuck::cast_slice(slot.payload()),
        };
        &whole[self.range.clone()]
    }
}

/// `sum += other`, with the widest vectors that the processor has; they round as scalars do.
fn add_to(sum: &mut [f32], other: &[f32]) {
    Arch::new().dispatch(
        #[inline(always)]
        || {
            for (sum, other) in sum.iter_mut().zip(other) {
                *sum += *other;
            }
        },
    );
}

/// `sum = left + right`, as [`add_to`].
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

/// The values as little-endian bytes, as they cross a wire; not copied where the processor is
/// little-endian.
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
    /// Compares bits, so that a NaN equals itself.
    fn eq(&self, other: &Self) -> bool {
        self.iter()
            .map(|v| v.to_bits())
            .eq(other.iter().map(|v| v.to_bits()))
    }
}

/// Vectors of a step that the next step uses again: a fresh vector of megabytes is mapped and
/// faulted in page by page, which costs as much as summing it.
///
/// Clones share one pool.
#[derive(Clone, Default)]
pub struct Pool {
    spare: Arc<Mutex<Vec<Vec<f32>>>>,
    keeps_none: bool,
}

/// More spare vectors than this are given back to the allocator: a step needs one per level of
/// the tree and one for the result.
const MAX_SPARE: usize = 16;

impl Pool {
    /// A pool that keeps nothing, for vectors that are given to it and never taken.
    #[must_use]
    pub fn without_spares() -> Self {
        Self {
            keeps_none: true,
            ..Self::default()
        }
    }

    /// A vector of `num_elements` values, whose content is undefined.
    #[must_use]
    pub fn take(&self, num_elements: usize) -> Vec<f32> {
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        // The newest is the likeliest to be in a cache.
        let found = spare
            .iter()
            .rposition(|values| values.len() == num_elements);
        found
            .map(|at| spare.remove(at))
            .unwrap_or_else(|| vec![0.0; num_elements])
    }

    /// Puts a vector back.
    pub fn give(&self, values: Vec<f32>) {
        if values.is_empty() || self.keeps_none {
            return;
        }
        let mut spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        if spare.len() >= MAX_SPARE {
            // The oldest may be of a length that is no longer asked for.
            spare.remove(0);
        }
        spare.push(values);
    }

    /// Puts a shared vector back, if the caller was the last to hold it.
    pub fn give_shared(&self, values: Arc<Vec<f32>>) {
        if let Ok(values) = Arc::try_unwrap(values) {
            self.give(values);
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let spare = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        write!(f, "Pool({} spare)", spare.len())
    }
}
