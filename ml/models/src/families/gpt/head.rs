//! The GPT output head: computes the logits, the loss, and the gradients of the activations and of
//! the tied token embedding `wte`. Rows are processed in chunks, so the full logits tensor is never
//! allocated.
//!
//! The gradient of a row of logits is its softmax minus 1 at the target. No element is written
//! twice, so the device's execution order does not matter. (One-hot targets would be as large as
//! the logits.)

use muster_tensor::{Indices, Tensor, read_at_once};
use muster_trainer::learner::LearnerError;

use super::ops::MixedPrecision;

/// The number of rows of logits computed at once. Changing it changes the results, because the
/// gradient of `wte` is summed chunk by chunk.
pub(super) const ROWS_PER_CHUNK: usize = 2048;

/// Per-row losses and predictions, still on the device, with one tensor per chunk.
#[derive(Default)]
pub(super) struct RowMetrics {
    losses: Vec<Tensor<2>>,
    /// The highest logit minus the target's logit.
    margins: Vec<Tensor<2>>,
    /// The token with the highest logit. Ties go to the lowest token.
    predictions: Vec<Indices>,
}

impl RowMetrics {
    /// Returns the total loss and the number of correct predictions. Ties go to the lowest token.
    /// Sums are computed on the host, in f64 and in row order.
    pub(super) fn sums(self, labels: &[u32]) -> Result<(f64, f64), LearnerError> {
        let num_chunks = self.losses.len();
        let tensors = self.losses.into_iter().chain(self.margins).collect();
        let (tensors, predictions) = read_at_once(tensors, self.predictions)?;
        let (losses, margins) = tensors.split_at(num_chunks);
        let loss = losses
            .iter()
            .flatten()
            .fold(0.0, |sum, loss| sum + f64::from(*loss));
        let rows = margins.iter().flatten().zip(predictions.iter().flatten());
        // A NaN margin does not equal 0, so it never counts as correct.
        let correct = rows
            .zip(labels)
            .filter(|((margin, prediction), label)| **margin == 0.0 && prediction == label);
        Ok((loss, correct.count() as f64))
    }
}

/// The results of the head's forward and backward passes, with gradients of the mean loss.
pub(super) struct HeadGradients {
    pub(super) metrics: RowMetrics,
    /// The gradient of the activations, in f32.
    pub(super) activations: Tensor<2>,
    /// The gradient of `wte`, in f32.
    pub(super) wte: Tensor<2>,
}

/// Computes the loss of each row. `wte` is `[vocabulary, width]`, in matmul precision.
pub(super) fn forward(
    activations: &Tensor<2>,
    wte: &Tensor<2>,
    targets: &[u32],
    precision: MixedPrecision,
) -> RowMetrics {
    let mut metrics = RowMetrics::default();
    for_each_chunk(activations, targets, |rows, targets| {
        let rows = precision.downcast(rows);
        let _ = softmax(precision.upcast(logits(rows, wte)), targets, &mut metrics);
    });
    metrics
}

/// Computes the loss of each row, and the gradients of the mean loss.
pub(super) fn forward_and_backward(
    activations: &Tensor<2>,
    wte: &Tensor<2>,
    targets: &[u32],
    precision: MixedPrecision,
) -> HeadGradients {
    let [num_rows, _] = activations.dims();
    let inv_num_rows = 1.0 / num_rows as f64;
    let mut metrics = RowMetrics::default();
    let mut grad_activations = Vec::new();
    let mut grad_wte: Option<Tensor<2>> = None;
    for_each_chunk(activations, targets, |rows, targets| {
        let logits = precision.upcast(logits(precision.downcast(rows.clone()), wte));
        let softmax = softmax(logits, targets, &mut metrics);
        let grad_logits = precision.downcast(softmax.subtract_one_at(targets));
        // Apply the `1 / num_rows` factor to the small tensors, not to the logit-sized one.
        let grad_rows = precision.upcast(grad_logits.clone().matmul(wte.clone()));
        grad_activations.push(grad_rows.mul_scalar(inv_num_rows));
        let rows = precision.downcast(rows.mul_scalar(inv_num_rows));
        let grad_chunk = precision.upcast(grad_logits.transpose().matmul(rows));
        grad_wte = Some(match grad_wte.take() {
            Some(sum) => sum + grad_chunk,
            None => grad_chunk,
        });
    });
    HeadGradients {
        metrics,
        activations: Tensor::cat(grad_activations, 0),
        wte: grad_wte.expect("invariant: a batch has at least one row"),
    }
}

/// Calls `visit` with each chunk of rows and its targets.
fn for_each_chunk(
    activations: &Tensor<2>,
    targets: &[u32],
    mut visit: impl FnMut(Tensor<2>, &Indices),
) {
    let [num_rows, _] = activations.dims();
    for start in (0..num_rows).step_by(ROWS_PER_CHUNK) {
        let range = start..(start + ROWS_PER_CHUNK).min(num_rows);
        visit(
            activations.clone().slice_dim(0, range.clone()),
            &Indices::new(targets[range].to_vec(), &activations.device()),
        );
    }
}

fn logits(rows: Tensor<2>, wte: &Tensor<2>) -> Tensor<2> {
    rows.matmul(wte.clone().transpose())
}

/// Returns the softmax of each row, and appends the losses and predictions to `metrics`.
fn softmax(logits: Tensor<2>, targets: &Indices, metrics: &mut RowMetrics) -> Tensor<2> {
    let (max_logit, predictions) = logits.clone().highest();
    let target = logits.clone().pick(targets);
    let exp_logits = (logits - max_logit.clone()).exp();
    let sum = exp_logits.clone().sum_dim(1);
    let margin = max_logit - target;
    metrics.losses.push(sum.clone().log() + margin.clone());
    metrics.margins.push(margin);
    metrics.predictions.push(predictions);
    exp_logits / sum
}
