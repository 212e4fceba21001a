//! The layout of a flat parameter buffer: the name, shape, offset and parameter group of each
//! tensor.

use std::ops::Range;

/// The parameter group of an entry, which determines how it is updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// A weight: updated by the optimizer, with weight decay.
    Weight,
    /// A bias or a scale: updated by the optimizer, without weight decay.
    Bias,
    /// A buffer, such as a running mean. Each logical shard produces a new value instead of a
    /// gradient, and the update stores the mean of these values.
    Buffer,
}

/// One named tensor of the parameter buffer, stored in row-major order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// A dotted name, unique in its layout, such as `conv1.weight`.
    pub name: String,
    pub shape: Vec<usize>,
    /// The start position in the parameter buffer, in elements.
    pub offset: usize,
    /// The parameter group.
    pub group: Group,
    /// The model part that the entry belongs to; always 0.
    pub part: u32,
}

impl Entry {
    /// The number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.shape.iter().product()
    }

    /// Whether the entry has no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the entry's element range in the parameter buffer.
    #[must_use]
    pub fn range(&self) -> Range<usize> {
        self.offset..self.offset + self.len()
    }
}

/// The entries of a parameter buffer, in order and without gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    entries: Vec<Entry>,
    len: usize,
}

impl Layout {
    /// Appends an entry and returns its offset.
    pub fn push(
        &mut self,
        name: impl Into<String>,
        shape: impl Into<Vec<usize>>,
        group: Group,
    ) -> usize {
        let entry = Entry {
            name: name.into(),
            shape: shape.into(),
            offset: self.len,
            group,
            part: 0,
        };
        self.len += entry.len();
        let offset = entry.offset;
        self.entries.push(entry);
        offset
    }

    /// Returns the entries, ordered by offset.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Looks up an entry by name.
    #[must_use]
    pub fn entry(&self, name: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.name == name)
    }

    /// Returns the entries that overlap `range`, each with the overlapping element range.
    pub fn entries_in(&self, range: Range<usize>) -> impl Iterator<Item = (&Entry, Range<usize>)> {
        let first = self
            .entries
            .partition_point(|entry| entry.range().end <= range.start);
        let end = range.end;
        let rest = self.entries[first..].iter();
        let overlapping = rest.take_while(move |entry| entry.offset < end);
        overlapping.filter_map(move |entry| {
            let entry_range = entry.range();
            let overlap = entry_range.start.max(range.start)..entry_range.end.min(range.end);
            (!overlap.is_empty()).then_some((entry, overlap))
        })
    }

    /// The number of elements in the parameter buffer.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the parameter buffer has no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}
