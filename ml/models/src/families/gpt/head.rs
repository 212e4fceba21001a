//! The output layer of a gpt: from activations to logits, loss and both gradients. Rows are processed in
//! parts, so that no tensor has the size of all logits.
//!
//! The gradient of a row of logits is its softmax, less 1 at the target: no element is changed twice, so that the
//! order in which a device works does not matter. (One-hot targets would be as large as the logits.)

use muster_tensor::{Places, Tensor, read_at_once};
use muster_trainer::learner::LearnerError;

use super::ops::Casts;

/// The number of rows whose logits are made at once. It decides bits, as the gradient of `wte` is summed
/// part by part.
pub(super) const ROWS_PER_PART: usize = 2048;

/// Losses and predictions of all rows, still on the device, one tensor for each part.
#[derive(Default)]
pub(super) struct Measured {
    losses: Vec<Tensor<2>>,
    /// The highest logit minus that of the target.
    gaps: Vec<Tensor<2>>,
    /// The token with the highest logit; of equal ones the first.
    predictions: Vec<Places>,
}

impl Measured {
    /// The sum of the losses, and the number of right predictions; of equal logits the lowest token counts.
    /// Added up on the host in f64, in the order of the rows.
    pub(super) fn sums(self, labels: &[u32]) -> Result<(f64, f64), LearnerError> {
        let num_parts = self.losses.len();
        let tensors = self.losses.into_iter().chain(self.gaps).collect();
        let (tensors, predictions) = read_at_once(tensors, self.predictions)?;
        let (losses, gaps) = tensors.split_at(num_parts);
        let loss = losses
            .iter()
            .flatten()
            .fold(0.0, |sum, loss| sum + f64::from(*loss));
        let rows = gaps.iter().flatten().zip(predictions.iter().flatten());
        // A gap that is not a number is not 0, so the prediction is never right.
        let right = rows
            .zip(labels)
            .filter(|((gap, found), label)| **gap == 0.0 && found == label);
        Ok((loss, right.count() as f64))
    }
}

/// The results of the head's forward and backward pass. Gradients are those of the mean loss.
pub(super) struct HeadGradients {
    pub(super) measured: Measured,
    /// The gradient of the activations, wide.
    pub(super) activations: Tensor<2>,
    /// The gradient of `wte`, wide.
    pub(super) wte: Tensor<2>,
}

/// The losses of rows of activations; `wte` is narrow, `[vocabulary, width]`.
pub(super) fn forward(
    activations: &Tensor<2>,
    wte: &Tensor<2>,
    targets: &[u32],
    casts: Casts,
) -> Measured {
    let mut measured = Measured::default();
    each_part(activations, targets, |rows, targets| {
        let rows = casts.narrow(rows);
        let _ = softmax(casts.wide(logits(rows, wte)), targets, &mut measured);
    });
    measured
}

/// The losses, and the gradients of their mean.
pub(super) fn forward_and_backward(
    activations: &Tensor<2>,
    wte: &Tensor<2>,
    targets: &[u32],
    casts: Casts,
) -> HeadGradients {
    let [num_rows, _] = activations.dims();
    let share = 1.0 / num_rows as f64;
    let mut measured = Measured::default();
    let mut of_activations = Vec::new();
    let mut of_wte: Option<Tensor<2>> = None;
    each_part(activations, targets, |rows, targets| {
        let logits = casts.wide(logits(casts.narrow(rows.clone()), wte));
        let softmax = softmax(logits, targets, &mut measured);
        let of_logits = casts.narrow(softmax.subtract_one_at(targets));
        // Both are scaled where they are small, not where they are as large as the logits.
        let of_rows = casts.wide(of_logits.clone().matmul(wte.clone()));
        of_activations.push(of_rows.mul_scalar(share));
        let rows = casts.narrow(rows.mul_scalar(share));
        let part = casts.wide(of_logits.transpose().matmul(rows));
        of_wte = Some(match of_wte.take() {
            Some(sum) => sum + part,
            None => part,
        });
    });
    HeadGradients {
        measured,
        activations: Tensor::cat(of_activations, 0),
        wte: of_wte.expect("invariant: a contribution has rows"),
    }
}

/// Calls `work` for each part of the rows, with the targets of the part.
fn each_part(activations: &Tensor<2>, targets: &[u32], mut work: impl FnMut(Tensor<2>, &Places)) {
    let [num_rows, _] = activations.dims();
    for start in (0..num_rows).step_by(ROWS_PER_PART) {
        let part = start..(start + ROWS_PER_PART).min(num_rows);
        work(
            activations.clone().slice_dim(0, part.clone()),
            &Places::new(targets[part].to_vec(), &activations.device()),
        );
    }
}

fn logits(rows: Tensor<2>, wte: &Tensor<2>) -> Tensor<2> {
    rows.matmul(wte.clone().transpose())
}

/// The softmax of each row; the losses go to `measured`.
fn softmax(logits: Tensor<2>, targets: &Places, measured: &mut Measured) -> Tensor<2> {
    let (highest, predictions) = logits.clone().highest();
    let target = logits.clone().pick(targets);
    let powers = (logits - highest.clone()).exp();
    let sum = powers.clone().sum_dim(1);
    let gap = highest - target;
    measured.losses.push(sum.clone().log() + gap.clone());
    measured.gaps.push(gap);
    measured.predictions.push(predictions);
    powers / sum
}
