//! Tensor operations that several families share. Sums are written as matrix products, which are
//! differentiable and have a fixed summation order on every device.

use muster_tensor::{Device, Tensor, Var};
use muster_trainer::rng::ShardRng;

pub(crate) fn ones(shape: [usize; 2], device: &Device) -> Tensor<2> {
    Tensor::new(vec![1.0; shape[0] * shape[1]], shape, device)
}

/// Draws standard normal values from the shard's stream called `site`.
pub(crate) fn normal(rng: &ShardRng, site: &str, shape: [usize; 2], device: &Device) -> Tensor<2> {
    let mut values = vec![0.0; shape[0] * shape[1]];
    rng.stream(site).normal(&mut values);
    Tensor::new(values, shape, device)
}

/// Copies a tensor's values, for families that run only on the host.
pub(crate) fn to_host(tensor: Tensor<2>) -> Vec<f32> {
    let values = tensor.into_vec();
    values.expect("invariant: a tensor on the host can be read")
}

pub(crate) fn square(values: Var<2>) -> Var<2> {
    values.clone() * values
}

/// Sums each row. The result has shape `[rows, 1]`.
fn row_sums(values: Var<2>) -> Var<2> {
    let ones = ones([values.dims()[1], 1], &values.device());
    values.linear(ones.into(), None)
}

/// Sums each column. The result has shape `[1, columns]`.
fn column_sums(values: Var<2>) -> Var<2> {
    Var::from(ones([1, values.dims()[0]], &values.device())).linear(values, None)
}

/// Sums all values. The result has shape `[1, 1]`.
pub(crate) fn sum(values: Var<2>) -> Var<2> {
    column_sums(row_sums(values))
}

/// Returns the mean squared difference of each pair of rows, with shape `[rows, 1]`.
pub(crate) fn mean_squared_errors(outputs: Var<2>, targets: Tensor<2>) -> Var<2> {
    let [_, width] = outputs.dims();
    row_sums(square(outputs - targets.into())).mul_scalar(1.0 / width as f64)
}

/// Returns the squared distance from each row of `samples` to each column of `points`, with shape
/// `[samples, points]`.
pub(crate) fn squared_distances(samples: Tensor<2>, points: Var<2>) -> Var<2> {
    let [features, num_points] = points.dims();
    let device = points.device();
    let repeat = |column: Tensor<2>| Var::from(column.matmul(ones([1, num_points], &device)));
    // The expansion `|x|^2 - 2 x.p + |p|^2` loses precision far from the origin, so move the origin
    // to the middle of the points.
    let origin = points.value().mean_dim(1);
    let samples = samples - origin.clone().reshape([1, features]);
    let sample_norms = repeat((samples.clone() * samples.clone()).sum_dim(1));
    let points = points - repeat(origin);
    let point_norms = column_sums(square(points.clone())).reshape([num_points]);
    let products = Var::from(samples.mul_scalar(-2.0)).linear(points, Some(point_norms));
    // Rounding can make the sum slightly negative.
    (products + sample_norms).relu()
}
