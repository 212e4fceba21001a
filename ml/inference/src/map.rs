//! The grid of a self-organizing map: the distances between its cells, and their sample counts.

use muster_models::OutputKind;
use muster_models::families::som;

use crate::chunks::{self, Chunk};
use crate::source::{Samples, Source};
use crate::{Error, Model};

/// A self-organizing map. Cells are in row-major order.
#[derive(Clone, Debug, PartialEq)]
pub struct Map {
    /// The number of columns, at least 1.
    pub num_columns: usize,
    /// The U-matrix: each cell's mean Euclidean distance to the cells that share an edge with it.
    pub distances: Vec<f64>,
    /// The number of samples that are closest to each cell. Empty until they are counted.
    pub counts: Vec<u64>,
}

impl Map {
    /// Computes the U-matrix of a model. Returns `None` unless it is a self-organizing map.
    #[must_use]
    pub fn of(model: &Model) -> Option<Self> {
        let (shape, weights) = model.parameter("map.weight")?;
        let num_columns = model.option(som::COLUMNS)?.parse().ok()?;
        Some(Self::from_weights(&weights, *shape.last()?, num_columns))
    }

    /// `weights` has the shape `[features, cells]`.
    fn from_weights(weights: &[f32], num_cells: usize, num_columns: usize) -> Self {
        let distance = |a: usize, b: usize| {
            let features = weights.chunks_exact(num_cells);
            let squares = features.map(|cells| (f64::from(cells[a]) - f64::from(cells[b])).powi(2));
            squares.sum::<f64>().sqrt()
        };
        let mean_distance = |cell: usize| {
            let neighbours = [
                cell.checked_sub(num_columns),
                Some(cell + num_columns).filter(|below| *below < num_cells),
                (!cell.is_multiple_of(num_columns)).then(|| cell - 1),
                Some(cell + 1).filter(|right| !right.is_multiple_of(num_columns)),
            ];
            let neighbours = neighbours.into_iter().flatten();
            let sum: f64 = neighbours.clone().map(|other| distance(cell, other)).sum();
            sum / neighbours.count().max(1) as f64
        };
        Self {
            num_columns,
            distances: (0..num_cells).map(mean_distance).collect(),
            counts: Vec::new(),
        }
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn num_rows(&self) -> usize {
        self.distances.len() / self.num_columns
    }

    /// Fills in [`Self::counts`]. `model` must be the model of this map.
    ///
    /// # Errors
    /// Returns an error if the samples cannot be read. The counts are then unchanged.
    pub fn count(&mut self, model: &Model, samples: Samples<'_>) -> Result<(), Error> {
        let find_cells = |chunk: &Chunk| {
            let predictions = model.infer(&chunk.batch, &chunk.rows, &chunk.references)?;
            let cells = predictions.iter().map(|prediction| {
                // The indices are the row and the column, in this order.
                let indices = (prediction.outputs()).filter(|(o, _)| o.kind == OutputKind::Index);
                indices.fold(0, |cell, (_, index)| {
                    cell * self.num_columns + index[0] as usize
                })
            });
            Ok(cells.collect::<Vec<_>>())
        };
        let mut counts = vec![0; self.distances.len()];
        let mut source = Source::open(model, samples)?;
        chunks::compute(model, source.chunks(model), find_cells, |cells| {
            cells.into_iter().for_each(|cell| counts[cell] += 1);
            Ok(())
        })?;
        self.counts = counts;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_are_averaged_over_the_cells_that_share_an_edge() {
        // The cells form a grid with a spacing of 3 and 6 across and 4 down.
        let weights = [
            [0.0, 3.0, 9.0, 0.0, 3.0, 9.0],
            [0.0, 0.0, 0.0, 4.0, 4.0, 4.0],
        ];
        let map = Map::from_weights(weights.as_flattened(), 6, 3);
        assert_eq!(map.distances, [3.5, 13.0 / 3.0, 5.0].repeat(2));
    }
}
