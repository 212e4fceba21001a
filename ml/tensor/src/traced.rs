//! Differentiable operations on the host. Each records its backward step on the tape.
//!
//! The operations are not generic, so their loops are compiled once, in this crate.

use std::ops::Range;

use crate::array::Array;
use crate::feature_maps::Statistics;
use crate::layout::Dims;
use crate::tape::{Gradients, Node};
use crate::var::Convolution;

/// An array, with its tape node if it depends on a parameter.
#[derive(Clone, Debug)]
pub(crate) struct TracedArray {
    pub(crate) array: Array,
    pub(crate) node: Option<Node>,
}

impl From<Array> for TracedArray {
    fn from(array: Array) -> Self {
        Self { array, node: None }
    }
}

/// Returns the node of the first input that depends on a parameter.
fn first_traced(inputs: [&Option<Node>; 3]) -> Option<Node> {
    inputs.into_iter().flatten().next().cloned()
}

impl TracedArray {
    /// Wraps the output of a unary operation. `backward` maps the output gradient to the input
    /// gradient.
    fn from_unary(
        array: Array,
        node: Option<Node>,
        backward: impl FnOnce(Array) -> Array + Send + 'static,
    ) -> Self {
        let node = node.map(|node| {
            let input = node.clone();
            node.record_use(move |gradient, gradients| gradients.add(&input, backward(gradient)))
        });
        Self { array, node }
    }

    /// Wraps the output of an operation with several inputs. `first` is the tape node of the first
    /// input that depends on a parameter, or `None` if no input does.
    fn from_inputs(
        array: Array,
        first: Option<Node>,
        backward: impl FnOnce(Array, &mut Gradients) + Send + 'static,
    ) -> Self {
        let node = first.map(|node| node.record_use(backward));
        Self { array, node }
    }

    pub(crate) fn reshape(self, shape: Dims) -> Self {
        let input_shape = self.array.shape();
        Self::from_unary(self.array.reshape(shape), self.node, move |gradient| {
            gradient.reshape(input_shape)
        })
    }

    pub(crate) fn slice_dim(self, dim: usize, range: &Range<usize>) -> Self {
        let shape = self.array.shape();
        let start = range.start;
        Self::from_unary(
            self.array.slice_dim(dim, range),
            self.node,
            move |gradient| gradient.pad(shape, dim, start),
        )
    }

    pub(crate) fn relu(self) -> Self {
        let results = self.array.relu();
        let saved = results.clone();
        Self::from_unary(results, self.node, |gradient| {
            saved.where_positive(gradient)
        })
    }

    pub(crate) fn sigmoid(self) -> Self {
        let results = self.array.sigmoid();
        let saved = results.clone();
        Self::from_unary(results, self.node, |gradient| {
            saved.zip(gradient, |result, gradient| {
                gradient * result * (1.0 - result)
            })
        })
    }

    pub(crate) fn tanh(self) -> Self {
        let results = self.array.map(f32::tanh);
        let saved = results.clone();
        Self::from_unary(results, self.node, |gradient| {
            saved.zip(gradient, |result, gradient| {
                gradient * (1.0 - result * result)
            })
        })
    }

    pub(crate) fn exp(self) -> Self {
        let results = self.array.exp();
        let saved = results.clone();
        Self::from_unary(results, self.node, |gradient| gradient.mul(saved))
    }

    pub(crate) fn mul_scalar(self, value: f32) -> Self {
        Self::from_unary(self.array.mul_scalar(value), self.node, move |gradient| {
            gradient.mul_scalar(value)
        })
    }

    pub(crate) fn add_scalar(self, value: f32) -> Self {
        Self::from_unary(self.array.add_scalar(value), self.node, |gradient| gradient)
    }

    pub(crate) fn transpose(self) -> Self {
        Self::from_unary(self.array.swap_dims(0, 1), self.node, |gradient| {
            gradient.swap_dims(0, 1)
        })
    }

    /// Subtracts elementwise, with the same shape rule as [`Self::add`].
    pub(crate) fn sub(self, other: Self) -> Self {
        self.add(other.mul_scalar(-1.0))
    }

    /// Adds elementwise. The shapes must match if either operand requires a gradient.
    pub(crate) fn add(self, other: Self) -> Self {
        self.check_shape(&other);
        let first = first_traced([&self.node, &other.node, &None]);
        let left = self.node;
        let right = other.node;
        Self::from_inputs(self.array.add(other.array), first, |gradient, gradients| {
            if let Some(left) = left {
                gradients.add(&left, gradient.clone());
            }
            if let Some(right) = right {
                gradients.add(&right, gradient);
            }
        })
    }

    /// Multiplies elementwise, with the same shape rule as [`Self::add`].
    pub(crate) fn mul(self, other: Self) -> Self {
        self.check_shape(&other);
        let Some(first) = first_traced([&self.node, &other.node, &None]) else {
            return self.array.mul(other.array).into();
        };
        let results = self.array.clone().mul(other.array.clone());
        Self::from_inputs(results, Some(first), |gradient, gradients| {
            if let Some(left) = self.node {
                gradients.add(&left, gradient.clone().mul(other.array));
            }
            if let Some(right) = other.node {
                gradients.add(&right, gradient.mul(self.array));
            }
        })
    }

    fn check_shape(&self, other: &Self) {
        let is_recorded = self.node.is_some() || other.node.is_some();
        assert!(
            !is_recorded || self.array.shape() == other.array.shape(),
            "broadcasting is not supported for arrays that require gradients: {:?} and {:?}",
            self.array,
            other.array
        );
    }

    pub(crate) fn linear(self, weight: Self, bias: Option<Self>) -> Self {
        let inputs = self.array.clone();
        let weights = weight.array.clone();
        let (results, bias_node) = match bias {
            Some(bias) => {
                let row = [1, bias.array.len()];
                (
                    inputs.matmul_add(weights, bias.array.reshape(row)),
                    bias.node,
                )
            }
            None => (inputs.matmul(weights), None),
        };
        let first = first_traced([&self.node, &weight.node, &bias_node]);
        Self::from_inputs(results, first, |gradient, gradients| {
            if let Some(node) = self.node {
                let transposed = weight.array.swap_dims(0, 1);
                gradients.add(&node, gradient.clone().matmul(transposed));
            }
            if let Some(node) = weight.node {
                let transposed = self.array.swap_dims(0, 1);
                gradients.add(&node, transposed.matmul(gradient.clone()));
            }
            if let Some(node) = bias_node {
                let [rows, len] = [gradient.shape()[0], gradient.shape()[1]];
                // Skip the sum for a single row, because it would turn -0 into 0.
                let sum = if rows == 1 {
                    gradient
                } else {
                    gradient.sum_dim(0)
                };
                gradients.add(&node, sum.reshape([len]));
            }
        })
    }

    pub(crate) fn log_softmax(self) -> Self {
        let (results, saved) = self.array.log_softmax();
        Self::from_unary(results, self.node, move |gradient| saved.backward(gradient))
    }

    pub(crate) fn conv2d(self, weight: Self, bias: Option<Self>, conv: Convolution) -> Self {
        let maps = self.array.clone().conv2d(weight.array.clone(), conv);
        let (results, bias_node) = match bias {
            Some(bias) => {
                let channel = [1, bias.array.len(), 1, 1];
                (maps.add(bias.array.reshape(channel)), bias.node)
            }
            None => (maps, None),
        };
        let first = first_traced([&self.node, &weight.node, &bias_node]);
        Self::from_inputs(results, first, move |gradient, gradients| {
            let images = self.array.shape();
            let kernels = weight.array.shape();
            if let Some(node) = bias_node {
                let shape = gradient.shape();
                let maps = gradient
                    .clone()
                    .reshape([shape[0], shape[1], shape[2] * shape[3]]);
                gradients.add(&node, maps.sum_dim(2).sum_dim(0).reshape([shape[1]]));
            }
            if let Some(node) = self.node {
                let image_gradient =
                    weight
                        .array
                        .conv2d_backward_input(gradient.clone(), images, conv);
                gradients.add(&node, image_gradient);
            }
            if let Some(node) = weight.node {
                gradients.add(
                    &node,
                    self.array.conv2d_backward_weight(gradient, kernels, conv),
                );
            }
        })
    }

    pub(crate) fn max_pool(self) -> Self {
        let shape = self.array.shape();
        let pooled = self.array.max_pool();
        let indices = pooled.indices;
        Self::from_unary(pooled.results, self.node, move |gradient| {
            gradient.max_pool_backward(&indices, shape)
        })
    }

    /// Averages a 3D array over its last dimension, which is kept with size 1.
    pub(crate) fn means(self) -> Self {
        let shape = self.array.shape();
        let scale = (1.0 / shape[2] as f64) as f32;
        Self::from_unary(self.array.mean_dim(2), self.node, move |gradient| {
            let scales = Array::full(scale, shape);
            scales.zip(gradient, |scale, x| scale * (0.0 + x))
        })
    }

    /// Applies batch normalization using the statistics of this batch, and also returns them.
    pub(crate) fn batch_norm(self, [weight, bias]: [Self; 2], epsilon: f32) -> (Self, Statistics) {
        let first = first_traced([&self.node, &weight.node, &bias.node]);
        let statistics = Statistics::from_images(&self.array);
        let nodes = [weight.node, bias.node];
        let weight = weight.array.into_vec();
        let bias = bias.array.into_vec();
        let results = statistics.norm(self.array.clone(), &weight, &bias, epsilon);
        let batch_statistics = statistics.clone();
        let normed = Self::from_inputs(results, first, move |gradient, gradients| {
            let (image_gradient, parameter_gradients) =
                statistics.backward(&self.array, &weight, epsilon, &gradient);
            if let Some(node) = self.node {
                gradients.add(&node, image_gradient);
            }
            for (node, gradient) in nodes.into_iter().zip(parameter_gradients) {
                if let Some(node) = node {
                    let len = gradient.len();
                    gradients.add(&node, Array::new(gradient, [len]));
                }
            }
        });
        (normed, batch_statistics)
    }
}
