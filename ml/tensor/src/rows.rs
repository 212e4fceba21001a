//! Gather and scatter operations that index whole rows or one element per row.

use crate::array::Array;

impl Array {
    /// Gathers the rows at `indices`.
    pub(crate) fn take_rows(self, indices: &[u32]) -> Self {
        let width = self.shape()[1];
        let table = self.contiguous();
        let rows = table.as_slice().unwrap_or_default();
        let mut gathered = Vec::with_capacity(indices.len() * width);
        for index in indices {
            gathered.extend_from_slice(&rows[*index as usize * width..][..width]);
        }
        Self::new(gathered, [indices.len(), width])
    }

    /// Adds each of `rows` to the row at the corresponding index.
    pub(crate) fn add_rows(self, indices: &[u32], rows: Self) -> Self {
        let shape = self.shape();
        let width = shape[1].max(1);
        let mut values = self.into_vec();
        let rows = rows.contiguous();
        let rows = rows.as_slice().unwrap_or_default().chunks_exact(width);
        for (index, row) in indices.iter().zip(rows) {
            let target = values[*index as usize * width..][..width].iter_mut();
            target.zip(row).for_each(|(target, value)| *target += value);
        }
        Self::new(values, shape)
    }

    /// Gathers one element per row, from the column given by `indices`.
    pub(crate) fn pick(self, indices: &[u32]) -> Self {
        let width = self.shape()[1].max(1);
        let rows = self.contiguous();
        let rows = rows.as_slice().unwrap_or_default().chunks_exact(width);
        let picked: Vec<f32> = rows
            .zip(indices)
            .map(|(row, index)| row[*index as usize])
            .collect();
        Self::new(picked, [indices.len(), 1])
    }

    /// Subtracts 1 from one element per row, in the column given by `indices`.
    pub(crate) fn subtract_one_at(self, indices: &[u32]) -> Self {
        let shape = self.shape();
        let mut values = self.into_vec();
        for (row, index) in values.chunks_exact_mut(shape[1].max(1)).zip(indices) {
            row[*index as usize] -= 1.0;
        }
        Self::new(values, shape)
    }
}
