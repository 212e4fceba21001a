//! [`Var`], a tensor whose operations are recorded so that parameter gradients can be computed.

use std::fmt;
use std::ops::{Add, Mul, Range, Sub};

use crate::array::Array;
use crate::device::Device;
use crate::feature_maps::Statistics;
use crate::tape;
use crate::tensor::{Storage, Tensor};
use crate::traced::TracedArray;
#[cfg(feature = "cube")]
use burn::tensor::{activation, module, ops};

/// Added to the variance before taking its square root, as in PyTorch.
const EPSILON: f64 = 1e-5;

/// A differentiable tensor. An operation is recorded if any of its inputs depends on a parameter.
/// Provides neural network layers and the [`Tensor`] operations that networks need.
#[derive(Clone)]
pub struct Var<const D: usize>(VarKind<D>);

#[derive(Clone)]
enum VarKind<const D: usize> {
    Host(TracedArray),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Tensor<D>),
}

/// Dispatches an operation to its host or device implementation.
macro_rules! dispatch {
    ($var:expr, $host:ident => $host_op:expr, $device:ident => $device_op:expr) => {
        match $var.0 {
            VarKind::Host($host) => Var(VarKind::Host($host_op)),
            #[cfg(feature = "cube")]
            VarKind::Device($device) => Var(VarKind::Device($device_op)),
        }
    };
}

/// Records the operations of one forward pass.
#[derive(Debug, Default)]
pub struct Tape(tape::Tape);

impl Tape {
    /// Registers a parameter that requires a gradient.
    #[must_use]
    pub fn parameter<const D: usize>(&self, values: Tensor<D>) -> Var<D> {
        self.leaf(None, values)
    }

    /// Registers a parameter whose gradient [`Var::backward_with_callback`] reports under `name`.
    /// Parameters are reported in reverse order of registration.
    #[must_use]
    pub fn named(&self, name: usize, values: Tensor<1>) -> Var<1> {
        self.leaf(Some(name), values)
    }

    fn leaf<const D: usize>(&self, name: Option<usize>, values: Tensor<D>) -> Var<D> {
        Var(match values.0 {
            Storage::Host(array) => VarKind::Host(TracedArray {
                array,
                node: Some(self.0.leaf(name)),
            }),
            #[cfg(feature = "cube")]
            Storage::Device(tensor) => VarKind::Device(tensor.autodiff().require_grad()),
        })
    }
}

/// The parameter gradients from one backward pass.
pub struct Gradients(GradientsKind);

enum GradientsKind {
    Host(tape::Gradients),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Gradients),
}

impl fmt::Debug for Gradients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gradients")
    }
}

impl Gradients {
    /// Removes and returns a parameter's gradient. Returns `None` if the output does not depend on
    /// the parameter or the gradient was already taken.
    pub fn take<const D: usize>(&mut self, parameter: &Var<D>) -> Option<Tensor<D>> {
        match (&mut self.0, &parameter.0) {
            (GradientsKind::Host(gradients), VarKind::Host(recorded)) => {
                let gradient = gradients.take(recorded.node.as_ref()?)?;
                Some(Tensor(Storage::Host(gradient)))
            }
            #[cfg(feature = "cube")]
            (GradientsKind::Device(gradients), VarKind::Device(tensor)) => {
                Some(Tensor(Storage::Device(tensor.grad_remove(gradients)?)))
            }
            #[cfg(feature = "cube")]
            _ => None,
        }
    }
}

impl<const D: usize> From<Tensor<D>> for Var<D> {
    fn from(values: Tensor<D>) -> Self {
        Self(match values.0 {
            Storage::Host(array) => VarKind::Host(array.into()),
            #[cfg(feature = "cube")]
            Storage::Device(tensor) => VarKind::Device(tensor),
        })
    }
}

/// The stride and padding of a convolution. Both apply equally to height and width.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Convolution {
    /// The distance between successive kernel positions.
    pub stride: usize,
    /// The number of zeros added on each side of the image.
    pub padding: usize,
}

impl<const D: usize> Var<D> {
    /// Returns the shape.
    #[must_use]
    pub fn dims(&self) -> [usize; D] {
        self.value().dims()
    }

    /// Returns the values, detached from the tape.
    #[must_use]
    pub fn value(&self) -> Tensor<D> {
        Tensor(match &self.0 {
            VarKind::Host(recorded) => Storage::Host(recorded.array.clone()),
            #[cfg(feature = "cube")]
            VarKind::Device(tensor) => Storage::Device(tensor.clone().inner()),
        })
    }

    /// Returns the device that holds the values.
    #[must_use]
    pub fn device(&self) -> Device {
        self.value().device()
    }

    /// Returns the same values with a different shape.
    #[must_use]
    pub fn reshape<const E: usize>(self, shape: [usize; E]) -> Var<E> {
        dispatch!(self, x => x.reshape(shape.into()), x => x.reshape(shape))
    }

    /// Restricts dimension `dim` to `range`.
    #[must_use]
    pub fn slice_dim(self, dim: usize, range: Range<usize>) -> Self {
        dispatch!(self, x => x.slice_dim(dim, &range), x => x.slice_dim(dim, range))
    }

    /// Computes `max(x, 0)` elementwise.
    #[must_use]
    pub fn relu(self) -> Self {
        dispatch!(self, x => x.relu(), x => activation::relu(x))
    }

    /// Computes `1 / (1 + exp(-x))` elementwise.
    #[must_use]
    pub fn sigmoid(self) -> Self {
        dispatch!(self, x => x.sigmoid(), x => activation::sigmoid(x))
    }

    /// Computes the hyperbolic tangent elementwise.
    #[must_use]
    pub fn tanh(self) -> Self {
        dispatch!(self, x => x.tanh(), x => x.tanh())
    }

    /// Computes the exponential elementwise.
    #[must_use]
    pub fn exp(self) -> Self {
        dispatch!(self, x => x.exp(), x => x.exp())
    }

    /// Adds `value` to each element.
    #[must_use]
    pub fn add_scalar(self, value: f64) -> Self {
        dispatch!(self, x => x.add_scalar(value as f32), x => x.add_scalar(value))
    }

    /// Multiplies each element by `value`.
    #[must_use]
    pub fn mul_scalar(self, value: f64) -> Self {
        dispatch!(self, x => x.mul_scalar(value as f32), x => x.mul_scalar(value))
    }

    #[cfg(feature = "cube")]
    fn into_burn(self) -> Option<burn::tensor::Tensor<D>> {
        match self.0 {
            VarKind::Host(_) => None,
            VarKind::Device(tensor) => Some(tensor),
        }
    }

    fn into_traced(self) -> TracedArray {
        match self.0 {
            VarKind::Host(recorded) => recorded,
            #[cfg(feature = "cube")]
            VarKind::Device(_) => panic!("a layer must be on the same device as its input"),
        }
    }
}

/// Implements a binary operator. The shapes must match if either operand is recorded.
macro_rules! operator {
    ($operator:ident, $method:ident, $host_op:ident) => {
        impl<const D: usize> $operator for Var<D> {
            type Output = Self;

            fn $method(self, other: Self) -> Self {
                dispatch!(
                    self,
                    x => x.$host_op(other.into_traced()),
                    x => x.$method(other.into_burn().expect("invariant: both operands are on the same device"))
                )
            }
        }
    };
}

operator!(Add, add, add);
operator!(Sub, sub, sub);
operator!(Mul, mul, mul);

impl Var<2> {
    /// Applies a linear layer: multiplies by `weight` of shape `[inputs, outputs]` and adds `bias`
    /// to each row.
    #[must_use]
    pub fn linear(self, weight: Var<2>, bias: Option<Var<1>>) -> Self {
        dispatch!(
            self,
            x => x.linear(weight.into_traced(), bias.map(Var::into_traced)),
            x => {
                let weight = weight.into_burn().expect("invariant: all operands are on the same device");
                module::linear(x, weight, bias.and_then(Var::into_burn))
            }
        )
    }

    /// Swaps rows and columns.
    #[must_use]
    pub fn transpose(self) -> Self {
        dispatch!(self, x => x.transpose(), x => x.swap_dims(0, 1))
    }

    /// Computes the log-softmax of each row.
    #[must_use]
    pub fn log_softmax(self) -> Self {
        dispatch!(self, x => x.log_softmax(), x => activation::log_softmax(x, 1))
    }

    /// Backpropagates `gradient`, the gradient of this output, to all parameters. Only the first
    /// call after a forward pass yields any gradients.
    ///
    /// # Panics
    /// Panics if this output does not depend on any parameter.
    #[must_use]
    pub fn backward(self, gradient: Tensor<2>) -> Gradients {
        self.backward_with_callback(gradient, &mut |_, _| {})
    }

    /// Like [`Self::backward`], but on the host also calls `on_gradient` for each
    /// [named](Tape::named) parameter as soon as its gradient is complete.
    ///
    /// # Panics
    /// Panics if this output does not depend on any parameter.
    #[must_use]
    pub fn backward_with_callback(
        self,
        gradient: Tensor<2>,
        on_gradient: &mut dyn FnMut(usize, &Tensor<1>),
    ) -> Gradients {
        match (self.0, gradient.0) {
            (VarKind::Host(recorded), Storage::Host(gradient)) => {
                let node = recorded
                    .node
                    .expect("invariant: the output depends on a parameter");
                let on_gradient = |name, gradient: &Array| {
                    on_gradient(name, &Tensor(Storage::Host(gradient.clone())));
                };
                Gradients(GradientsKind::Host(node.backward(gradient, on_gradient)))
            }
            #[cfg(feature = "cube")]
            (VarKind::Device(x), Storage::Device(gradient)) => {
                // Sum one dimension at a time, because a whole-tensor sum is not bitwise
                // reproducible.
                let sum = (x * gradient).sum_dim(1).sum_dim(0);
                Gradients(GradientsKind::Device(sum.backward()))
            }
            #[cfg(feature = "cube")]
            _ => panic!("a gradient must be on the same device as its tensor"),
        }
    }
}

/// Layers for images of shape `[images, channels, height, width]`.
impl Var<4> {
    /// Convolves with `weight` of shape `[outputs, channels, height, width]` and adds `bias` to
    /// each output channel.
    #[must_use]
    pub fn conv2d(self, weight: Var<4>, bias: Option<Var<1>>, conv: Convolution) -> Self {
        dispatch!(
            self,
            x => x.conv2d(weight.into_traced(), bias.map(Var::into_traced), conv),
            x => {
                let options = ops::ConvOptions::new([conv.stride; 2], [conv.padding; 2], [1, 1], 1);
                let weight = weight.into_burn().expect("invariant: all operands are on the same device");
                module::conv2d(x, weight, bias.and_then(Var::into_burn), options)
            }
        )
    }

    /// Applies 2x2 max pooling. If the height or width is odd, the last row or column is ignored.
    #[must_use]
    pub fn max_pool(self) -> Self {
        dispatch!(
            self,
            x => x.max_pool(),
            x => module::max_pool2d(x, ops::MaxPoolOptions::new([2, 2]))
        )
    }

    /// Applies global average pooling. The result has shape `[images, channels]`.
    #[must_use]
    pub fn means(self) -> Var<2> {
        let [images, channels, height, width] = self.dims();
        let rows: Var<3> = self.reshape([images, channels, height * width]);
        let means: Var<3> = dispatch!(rows, x => x.means(), x => x.mean_dim(2));
        means.reshape([images, channels])
    }

    /// Applies batch normalization using this batch's per-channel mean and variance, and also
    /// returns both.
    #[must_use]
    pub fn batch_norm(self, [weight, bias]: [Var<1>; 2]) -> (Self, [Tensor<1>; 2]) {
        match self.0 {
            VarKind::Host(x) => {
                let parameters = [weight, bias].map(Var::into_traced);
                let (normed, statistics) = x.batch_norm(parameters, EPSILON as f32);
                let statistics = [statistics.means, statistics.variances].map(|values| {
                    let len = values.len();
                    Tensor(Storage::Host(Array::new(values, [len])))
                });
                (Self(VarKind::Host(normed)), statistics)
            }
            #[cfg(feature = "cube")]
            VarKind::Device(x) => {
                let [channels] = weight.dims();
                let [weight, bias] = [weight, bias].map(|values| {
                    values
                        .into_burn()
                        .expect("invariant: all operands are on the same device")
                });
                let normed = module::batch_norm_train(x, weight, bias, EPSILON);
                let statistics = [normed.mean, normed.variance].map(|statistics| {
                    Tensor(Storage::Device(
                        statistics.detach().inner().reshape([channels]),
                    ))
                });
                (Self(VarKind::Device(normed.output)), statistics)
            }
        }
    }

    /// Applies batch normalization with the given means and variances. Nothing is recorded for the
    /// backward pass.
    #[must_use]
    pub fn norm_by(self, [means, variances]: [Var<1>; 2], [weight, bias]: [Var<1>; 2]) -> Self {
        let parameters = [means, variances, weight, bias];
        dispatch!(
            self,
            x => {
                let parameters = parameters.map(|values| values.into_traced().array.into_vec());
                let [means, variances, weight, bias] = parameters;
                let statistics = Statistics { means, variances };
                statistics.norm(x.array, &weight, &bias, EPSILON as f32).into()
            },
            x => {
                let [means, variances, weight, bias] =
                    parameters.map(|values| values.into_burn().expect("invariant: all operands are on the same device"));
                module::batch_norm(x, weight, bias, means, variances, EPSILON)
            }
        )
    }
}

impl<const D: usize> fmt::Debug for Var<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Var({:?})", self.value())
    }
}
