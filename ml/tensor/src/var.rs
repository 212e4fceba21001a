//! [`Var`]: a value of a network whose operations are recorded, so that the gradients of its parameters follow.

use std::fmt;
use std::ops::{Add, Mul, Range};

use crate::array::Array;
use crate::device::Device;
use crate::maps::Statistics;
use crate::recorded::Recorded;
use crate::tape;
use crate::tensor::{Kind, Tensor};
#[cfg(feature = "cube")]
use burn::tensor::{activation, module, ops};

/// Added to a variance before its root is taken, as in PyTorch.
const EPSILON: f64 = 1e-5;

/// A tensor whose operations are recorded where one of their inputs is a parameter. Its operations are those of
/// [`Tensor`] that the networks need, and layers.
#[derive(Clone)]
pub struct Var<const D: usize>(VarKind<D>);

#[derive(Clone)]
enum VarKind<const D: usize> {
    Host(Recorded),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Tensor<D>),
}

/// The result of an operation that is written for both kinds.
macro_rules! either {
    ($var:expr, $host:ident => $of_host:expr, $device:ident => $of_device:expr) => {
        match $var.0 {
            VarKind::Host($host) => Var(VarKind::Host($of_host)),
            #[cfg(feature = "cube")]
            VarKind::Device($device) => Var(VarKind::Device($of_device)),
        }
    };
}

/// Records the operations of one forward pass.
#[derive(Debug, Default)]
pub struct Tape(tape::Tape);

impl Tape {
    /// A parameter, whose gradient is wanted.
    #[must_use]
    pub fn parameter<const D: usize>(&self, values: Tensor<D>) -> Var<D> {
        self.leaf(None, values)
    }

    /// A parameter whose gradient [`Var::backward_telling`] tells: the sooner, the later it is made.
    #[must_use]
    pub fn named(&self, name: usize, values: Tensor<1>) -> Var<1> {
        self.leaf(Some(name), values)
    }

    fn leaf<const D: usize>(&self, name: Option<usize>, values: Tensor<D>) -> Var<D> {
        Var(match values.0 {
            Kind::Host(array) => VarKind::Host(Recorded {
                array,
                node: Some(self.0.leaf(name)),
            }),
            #[cfg(feature = "cube")]
            Kind::Device(tensor) => VarKind::Device(tensor.autodiff().require_grad()),
        })
    }
}

/// The gradients of a pass.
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
    /// The gradient of a parameter; `None` where the result does not depend on it, or when it was taken before.
    pub fn take<const D: usize>(&mut self, parameter: &Var<D>) -> Option<Tensor<D>> {
        match (&mut self.0, &parameter.0) {
            (GradientsKind::Host(gradients), VarKind::Host(own)) => {
                let gradient = gradients.take(own.node.as_ref()?)?;
                Some(Tensor(Kind::Host(gradient)))
            }
            #[cfg(feature = "cube")]
            (GradientsKind::Device(gradients), VarKind::Device(tensor)) => {
                Some(Tensor(Kind::Device(tensor.grad_remove(gradients)?)))
            }
            #[cfg(feature = "cube")]
            _ => None,
        }
    }
}

impl<const D: usize> From<Tensor<D>> for Var<D> {
    fn from(values: Tensor<D>) -> Self {
        Self(match values.0 {
            Kind::Host(array) => VarKind::Host(array.into()),
            #[cfg(feature = "cube")]
            Kind::Device(tensor) => VarKind::Device(tensor),
        })
    }
}

/// How a convolution walks over an image, the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Convolution {
    /// From one place of the kernel to the next.
    pub stride: usize,
    /// Zeros around the image.
    pub padding: usize,
}

impl<const D: usize> Var<D> {
    /// The sizes.
    #[must_use]
    pub fn dims(&self) -> [usize; D] {
        self.value().dims()
    }

    /// The values alone.
    #[must_use]
    pub fn value(&self) -> Tensor<D> {
        Tensor(match &self.0 {
            VarKind::Host(own) => Kind::Host(own.array.clone()),
            #[cfg(feature = "cube")]
            VarKind::Device(tensor) => Kind::Device(tensor.clone().inner()),
        })
    }

    /// Where the values are.
    #[must_use]
    pub fn device(&self) -> Device {
        self.value().device()
    }

    /// The same values in another shape.
    #[must_use]
    pub fn reshape<const E: usize>(self, shape: [usize; E]) -> Var<E> {
        either!(self, x => x.reshape(shape.into()), x => x.reshape(shape))
    }

    /// The elements `range` of a dimension.
    #[must_use]
    pub fn slice_dim(self, dim: usize, range: Range<usize>) -> Self {
        either!(self, x => x.slice_dim(dim, &range), x => x.slice_dim(dim, range))
    }

    /// The values above 0; 0 in the place of others.
    #[must_use]
    pub fn relu(self) -> Self {
        either!(self, x => x.relu(), x => activation::relu(x))
    }

    /// `1 / (1 + exp(-x))`.
    #[must_use]
    pub fn sigmoid(self) -> Self {
        either!(self, x => x.sigmoid(), x => activation::sigmoid(x))
    }

    /// The hyperbolic tangent.
    #[must_use]
    pub fn tanh(self) -> Self {
        either!(self, x => x.tanh(), x => x.tanh())
    }

    #[cfg(feature = "cube")]
    fn into_burn(self) -> Option<burn::tensor::Tensor<D>> {
        match self.0 {
            VarKind::Host(_) => None,
            VarKind::Device(tensor) => Some(tensor),
        }
    }

    fn into_recorded(self) -> Recorded {
        match self.0 {
            VarKind::Host(own) => own,
            #[cfg(feature = "cube")]
            VarKind::Device(_) => panic!("a layer is where its samples are"),
        }
    }
}

/// An operation on two tensors, whose shapes are the same where one of them is recorded.
macro_rules! operator {
    ($operator:ident, $method:ident, $of_host:ident) => {
        impl<const D: usize> $operator for Var<D> {
            type Output = Self;

            fn $method(self, other: Self) -> Self {
                either!(
                    self,
                    x => x.$of_host(other.into_recorded()),
                    x => x.$method(other.into_burn().expect("invariant: both are on one device"))
                )
            }
        }
    };
}

operator!(Add, add, plus);
operator!(Mul, mul, times);

impl Var<2> {
    /// A linear layer: the product with `weight` `[inputs, outputs]`, and `bias` added to each row.
    #[must_use]
    pub fn linear(self, weight: Var<2>, bias: Option<Var<1>>) -> Self {
        either!(
            self,
            x => x.linear(weight.into_recorded(), bias.map(Var::into_recorded)),
            x => {
                let weight = weight.into_burn().expect("invariant: all are on one device");
                module::linear(x, weight, bias.and_then(Var::into_burn))
            }
        )
    }

    /// The logarithm of each row's softmax.
    #[must_use]
    pub fn log_softmax(self) -> Self {
        either!(self, x => x.log_softmax(), x => activation::log_softmax(x, 1))
    }

    /// The gradients of all parameters, from that of this result. Only the first call of a pass finds any.
    ///
    /// # Panics
    /// Where this depends on no parameter.
    #[must_use]
    pub fn backward(self, gradient: Tensor<2>) -> Gradients {
        self.backward_telling(gradient, &mut |_, _| {})
    }

    /// As [`Self::backward`]. On the host the gradient of each [named](Tape::named) parameter is told when it is whole.
    ///
    /// # Panics
    /// Where this depends on no parameter.
    #[must_use]
    pub fn backward_telling(
        self,
        gradient: Tensor<2>,
        tell: &mut dyn FnMut(usize, &Tensor<1>),
    ) -> Gradients {
        match (self.0, gradient.0) {
            (VarKind::Host(own), Kind::Host(gradient)) => {
                let node = own.node.expect("invariant: a network has parameters");
                let tell = |name, whole: &Array| tell(name, &Tensor(Kind::Host(whole.clone())));
                Gradients(GradientsKind::Host(node.backward(gradient, tell)))
            }
            #[cfg(feature = "cube")]
            (VarKind::Device(x), Kind::Device(gradient)) => {
                // Dimension by dimension: a sum over a whole tensor promises no bits.
                let sum = (x * gradient).sum_dim(1).sum_dim(0);
                Gradients(GradientsKind::Device(sum.backward()))
            }
            #[cfg(feature = "cube")]
            _ => panic!("a gradient is where its tensor is"),
        }
    }
}

/// Layers over images `[images, channels, height, width]`.
impl Var<4> {
    /// A convolution with `weight` `[outputs, channels, height, width]`, and `bias` added to each channel.
    #[must_use]
    pub fn conv2d(self, weight: Var<4>, bias: Option<Var<1>>, way: Convolution) -> Self {
        either!(
            self,
            x => x.conv2d(weight.into_recorded(), bias.map(Var::into_recorded), way),
            x => {
                let options = ops::ConvOptions::new([way.stride; 2], [way.padding; 2], [1, 1], 1);
                let weight = weight.into_burn().expect("invariant: all are on one device");
                module::conv2d(x, weight, bias.and_then(Var::into_burn), options)
            }
        )
    }

    /// The highest value of each window of 2x2; a last row or column without a partner is left out.
    #[must_use]
    pub fn max_pool(self) -> Self {
        either!(
            self,
            x => x.max_pool(),
            x => module::max_pool2d(x, ops::MaxPoolOptions::new([2, 2]))
        )
    }

    /// The mean of each channel, `[images, channels]`.
    #[must_use]
    pub fn means(self) -> Var<2> {
        let [images, channels, height, width] = self.dims();
        let rows: Var<3> = self.reshape([images, channels, height * width]);
        let means: Var<3> = either!(rows, x => x.means(), x => x.mean_dim(2));
        means.reshape([images, channels])
    }

    /// A batch norm by the mean and the variance of each channel of these images, which are returned, too.
    #[must_use]
    pub fn batch_norm(self, [weight, bias]: [Var<1>; 2]) -> (Self, [Tensor<1>; 2]) {
        match self.0 {
            VarKind::Host(x) => {
                let parameters = [weight, bias].map(Var::into_recorded);
                let (normed, found) = x.batch_norm(parameters, EPSILON as f32);
                let found = [found.means, found.variances].map(|values| {
                    let len = values.len();
                    Tensor(Kind::Host(Array::new(values, [len])))
                });
                (Self(VarKind::Host(normed)), found)
            }
            #[cfg(feature = "cube")]
            VarKind::Device(x) => {
                let [channels] = weight.dims();
                let [weight, bias] = [weight, bias].map(|values| {
                    values
                        .into_burn()
                        .expect("invariant: all are on one device")
                });
                let normed = module::batch_norm_train(x, weight, bias, EPSILON);
                let found = [normed.mean, normed.variance]
                    .map(|found| Tensor(Kind::Device(found.detach().inner().reshape([channels]))));
                (Self(VarKind::Device(normed.output)), found)
            }
        }
    }

    /// A batch norm by given means and variances, of which nothing is recorded.
    #[must_use]
    pub fn norm_by(self, [means, variances]: [Var<1>; 2], [weight, bias]: [Var<1>; 2]) -> Self {
        let all = [means, variances, weight, bias];
        either!(
            self,
            x => {
                let all = all.map(|values| values.into_recorded().array.into_vec());
                let [means, variances, weight, bias] = all;
                let statistics = Statistics { means, variances };
                statistics.norm(x.array, &weight, &bias, EPSILON as f32).into()
            },
            x => {
                let [means, variances, weight, bias] =
                    all.map(|values| values.into_burn().expect("invariant: all are on one device"));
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
