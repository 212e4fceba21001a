//! The words that follow the features in a cached row of a forecast of changes: each target as an
//! f64, so that its changes are exact, and then the number of the row's series.

/// Returns the number of words.
pub(crate) fn len(num_targets: usize) -> usize {
    2 * num_targets + 1
}

pub(crate) fn push_target(row: &mut Vec<f32>, value: f64) {
    row.extend(bytemuck::cast::<f64, [f32; 2]>(value));
}

pub(crate) fn push_series(row: &mut Vec<f32>, id: usize) {
    row.push(f32::from_bits(id as u32));
}

pub(crate) fn target(tail: &[f32], index: usize) -> f64 {
    bytemuck::cast([tail[2 * index], tail[2 * index + 1]])
}

pub(crate) fn series(tail: &[f32]) -> usize {
    tail.last().map_or(0, |word| word.to_bits() as usize)
}
