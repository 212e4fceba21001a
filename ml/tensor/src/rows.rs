//! Operations on rows, and on one element of each row, by their places.

use crate::array::Array;

impl Array {
    /// The rows at `places`.
    pub(crate) fn take_rows(self, places: &[u32]) -> Self {
        let width = self.shape()[1];
        let table = self.contiguous();
        let rows = table.rows().unwrap_or_default();
        let mut taken = Vec::with_capacity(places.len() * width);
        for place in places {
            taken.extend_from_slice(&rows[*place as usize * width..][..width]);
        }
        Self::new(taken, [places.len(), width])
    }

    /// Adds each of `rows` to that at its place.
    pub(crate) fn add_rows(self, places: &[u32], rows: Self) -> Self {
        let shape = self.shape();
        let width = shape[1].max(1);
        let mut values = self.into_vec();
        let rows = rows.contiguous();
        let rows = rows.rows().unwrap_or_default().chunks_exact(width);
        for (place, row) in places.iter().zip(rows) {
            let own = values[*place as usize * width..][..width].iter_mut();
            own.zip(row).for_each(|(own, value)| *own += value);
        }
        Self::new(values, shape)
    }

    /// The element of each row at its place.
    pub(crate) fn pick(self, places: &[u32]) -> Self {
        let width = self.shape()[1].max(1);
        let rows = self.contiguous();
        let rows = rows.rows().unwrap_or_default().chunks_exact(width);
        let picked: Vec<f32> = rows
            .zip(places)
            .map(|(row, place)| row[*place as usize])
            .collect();
        Self::new(picked, [places.len(), 1])
    }

    /// Takes 1 from the element of each row at its place.
    pub(crate) fn subtract_one_at(self, places: &[u32]) -> Self {
        let shape = self.shape();
        let mut values = self.into_vec();
        for (row, place) in values.chunks_exact_mut(shape[1].max(1)).zip(places) {
            row[*place as usize] -= 1.0;
        }
        Self::new(values, shape)
    }
}
