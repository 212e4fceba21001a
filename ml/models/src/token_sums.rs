//! The deterministic gradient of an embedding table, whose indices are tokens or ids.
//!
//! The gradient of a token's row is the sum over all positions that hold that token. If GPU threads
//! add these in arbitrary order, the result changes from run to run. If one thread per column adds
//! them sequentially, most of the device is idle.
//!
//! Instead, each token's positions are summed in a balanced binary tree, in batch order. Each level
//! takes two gathers and one addition, on half as many rows as the previous level. The index lists
//! are built on the host, which already has the tokens. The result is one row per distinct token,
//! so no two rows are added to the same row of the table.

use std::collections::BTreeMap;

use muster_tensor::{Indices, Tensor};

/// Returns the distinct tokens in ascending order, and the sum of the rows for each.
pub(crate) fn sum_by_token(rows: Tensor<2>, tokens: &[u32]) -> (Vec<u32>, Tensor<2>) {
    let mut rows_by_token: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for (row_index, &token) in (1..).zip(tokens) {
        // Indices start at 1 because row 0 holds zeros, which pad a row that has no partner.
        rows_by_token.entry(token).or_default().push(row_index);
    }
    let [_, width] = rows.dims();
    let device = rows.device();
    let zeros = Tensor::zeros([1, width], &device);
    let mut rows = Tensor::cat(vec![zeros, rows], 0);
    while rows_by_token
        .values()
        .any(|token_rows| token_rows.len() > 1)
    {
        let mut left = vec![0];
        let mut right = vec![0];
        for token_rows in rows_by_token.values_mut() {
            let first = left.len();
            for pair in token_rows.chunks(2) {
                left.push(pair[0]);
                right.push(pair.get(1).copied().unwrap_or(0));
            }
            *token_rows = (first as u32..left.len() as u32).collect();
        }
        let left = rows.clone().take_rows(&Indices::new(left, &device));
        rows = left + rows.take_rows(&Indices::new(right, &device));
    }
    let root_rows = rows_by_token
        .values()
        .map(|token_rows| token_rows[0])
        .collect();
    let sums = rows.take_rows(&Indices::new(root_rows, &device));
    (rows_by_token.keys().copied().collect(), sums)
}

#[cfg(test)]
mod tests {
    use muster_tensor::Device;

    use super::*;

    #[test]
    fn token_rows_are_summed_as_a_tree_in_batch_order() {
        let tokens = [7, 3, 7, 7, 9, 7, 7, 3];
        // The sum of these values depends on the order of addition.
        let values = [1.0, 2.0, 1e8, -1e8, 5.0, 0.5, 3.0, 0.25_f32];
        let rows = Tensor::new(values.to_vec(), [8, 1], &Device::Host);
        let (distinct, sums) = sum_by_token(rows, &tokens);
        assert_eq!(distinct, [3, 7, 9]);
        let tree_sum = ((1.0 + 1e8) + (-1e8 + 0.5)) + 3.0_f32;
        let actual = sums.into_vec().expect("readable");
        assert_eq!(actual, [2.25, tree_sum, 5.0]);
        let sequential = 1.0 + 1e8 - 1e8 + 0.5 + 3.0_f32;
        assert_ne!(
            tree_sum, sequential,
            "the test values must be sensitive to summation order"
        );
    }
}
