//! [`Tensor`]: values of a known rank, on the host or on another device, and the operations on them.

use std::fmt;
use std::ops::{Add, Div, Mul, Range, Sub};

use crate::array::Array;
use crate::device::{Device, Unreadable};
#[cfg(feature = "cube")]
use burn::tensor::{FloatDType, IndexingUpdateOp, Int, TensorData, Transaction, activation};

/// Values in the memory of a device, `D` dimensions of them. A clone shares them. Sizes of one repeat where an
/// operation takes two tensors.
///
/// # Panics
/// Operations panic where shapes do not fit each other, or tensors are on different devices.
#[derive(Clone)]
pub struct Tensor<const D: usize>(pub(crate) Kind<D>);

#[derive(Clone)]
pub(crate) enum Kind<const D: usize> {
    Host(Array),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Tensor<D>),
}

/// Places of rows, or of one element in each row.
#[derive(Clone, Debug)]
pub struct Places(PlacesKind);

#[derive(Clone, Debug)]
enum PlacesKind {
    Host(Vec<u32>),
    #[cfg(feature = "cube")]
    Device(burn::tensor::Tensor<1, Int>),
}

impl Places {
    /// The places, on a device.
    #[must_use]
    pub fn new(places: Vec<u32>, device: &Device) -> Self {
        match device {
            Device::Host => Self(PlacesKind::Host(places)),
            #[cfg(feature = "cube")]
            Device::Burn(device) => {
                let places: Vec<i64> = places.into_iter().map(i64::from).collect();
                let len = places.len();
                let data = TensorData::new(places, [len]);
                Self(PlacesKind::Device(burn::tensor::Tensor::from_data(
                    data, device,
                )))
            }
        }
    }
}

/// The result of an operation that is written for both kinds.
macro_rules! either {
    ($tensor:expr, $host:ident => $of_host:expr, $device:ident => $of_device:expr) => {
        match $tensor.0 {
            Kind::Host($host) => Tensor(Kind::Host($of_host)),
            #[cfg(feature = "cube")]
            Kind::Device($device) => Tensor(Kind::Device($of_device)),
        }
    };
}

impl<const D: usize> Tensor<D> {
    /// The values, row by row, on a device.
    #[must_use]
    pub fn new(values: Vec<f32>, shape: [usize; D], device: &Device) -> Self {
        Self(match device {
            Device::Host => Kind::Host(Array::new(values, shape)),
            #[cfg(feature = "cube")]
            Device::Burn(device) => Kind::Device(burn::tensor::Tensor::from_data(
                TensorData::new(values, shape),
                device,
            )),
        })
    }

    /// Zeros on a device.
    #[must_use]
    pub fn zeros(shape: [usize; D], device: &Device) -> Self {
        Self(match device {
            Device::Host => Kind::Host(Array::filled(0.0, shape)),
            #[cfg(feature = "cube")]
            Device::Burn(device) => Kind::Device(burn::tensor::Tensor::zeros(shape, device)),
        })
    }

    /// The sizes.
    #[must_use]
    pub fn dims(&self) -> [usize; D] {
        match &self.0 {
            Kind::Host(array) => {
                let mut dims = [0; D];
                dims.copy_from_slice(&array.shape());
                dims
            }
            #[cfg(feature = "cube")]
            Kind::Device(tensor) => tensor.dims(),
        }
    }

    /// The number of elements.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.dims().iter().product()
    }

    /// Where the values are.
    #[must_use]
    pub fn device(&self) -> Device {
        match &self.0 {
            Kind::Host(_) => Device::Host,
            #[cfg(feature = "cube")]
            Kind::Device(tensor) => Device::Burn(tensor.device()),
        }
    }

    /// The values row by row, on the host.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn into_vec(self) -> Result<Vec<f32>, Unreadable> {
        match self.0 {
            Kind::Host(array) => Ok(array.into_vec()),
            #[cfg(feature = "cube")]
            Kind::Device(tensor) => tensor.try_into_vec_as().map_err(Unreadable::because),
        }
    }

    /// The values, where they lie on the host row by row.
    #[must_use]
    pub fn as_slice(&self) -> Option<&[f32]> {
        match &self.0 {
            Kind::Host(array) => array.rows(),
            #[cfg(feature = "cube")]
            Kind::Device(_) => None,
        }
    }

    /// The same values in another shape.
    #[must_use]
    pub fn reshape<const E: usize>(self, shape: [usize; E]) -> Tensor<E> {
        either!(self, x => x.reshape(shape), x => x.reshape(shape))
    }

    /// The same values in one dimension.
    #[must_use]
    pub fn flat(self) -> Tensor<1> {
        let len = self.num_elements();
        self.reshape([len])
    }

    /// With two dimensions in each other's place.
    #[must_use]
    pub fn swap_dims(self, one: usize, other: usize) -> Self {
        either!(self, x => x.swap_dims(one, other), x => x.swap_dims(one, other))
    }

    /// With the last two dimensions in each other's place.
    #[must_use]
    pub fn transpose(self) -> Self {
        self.swap_dims(D - 2, D - 1)
    }

    /// The elements `range` of a dimension.
    #[must_use]
    pub fn slice_dim(self, dim: usize, range: Range<usize>) -> Self {
        either!(self, x => x.slice_dim(dim, &range), x => x.slice_dim(dim, range))
    }

    /// The tensors one after the other along a dimension.
    ///
    /// # Panics
    /// Where there is none.
    #[must_use]
    pub fn cat(tensors: Vec<Self>, dim: usize) -> Self {
        let mut tensors = tensors.into_iter();
        let first = tensors.next().expect("invariant: something is joined");
        either!(
            first,
            x => Array::cat(std::iter::once(x).chain(tensors.map(Self::into_host)).collect(), dim),
            x => {
                let all = std::iter::once(x).chain(tensors.map(Self::into_burn));
                burn::tensor::Tensor::cat(all.collect(), dim)
            }
        )
    }

    fn into_host(self) -> Array {
        match self.0 {
            Kind::Host(array) => array,
            #[cfg(feature = "cube")]
            Kind::Device(_) => panic!("the tensors of an operation are on one device"),
        }
    }

    #[cfg(feature = "cube")]
    fn into_burn(self) -> burn::tensor::Tensor<D> {
        self.burn()
            .expect("the tensors of an operation are on one device")
    }

    /// With `value` added to each element.
    #[must_use]
    pub fn add_scalar(self, value: f64) -> Self {
        either!(self, x => x.plus_scalar(value as f32), x => x.add_scalar(value))
    }

    /// With each element multiplied by `value`.
    #[must_use]
    pub fn mul_scalar(self, value: f64) -> Self {
        either!(self, x => x.times_scalar(value as f32), x => x.mul_scalar(value))
    }

    /// `1 / x`.
    #[must_use]
    pub fn recip(self) -> Self {
        either!(self, x => x.recip(), x => x.recip())
    }

    /// The square root.
    #[must_use]
    pub fn sqrt(self) -> Self {
        either!(self, x => x.sqrt(), x => x.sqrt())
    }

    /// The exponential.
    #[must_use]
    pub fn exp(self) -> Self {
        either!(self, x => x.exp(), x => x.exp())
    }

    /// The natural logarithm.
    #[must_use]
    pub fn log(self) -> Self {
        either!(self, x => x.log(), x => x.log())
    }

    /// `1 / (1 + exp(-x))`.
    #[must_use]
    pub fn sigmoid(self) -> Self {
        either!(self, x => x.sigmoid(), x => activation::sigmoid(x))
    }

    /// The sums along a dimension, which has one element then.
    #[must_use]
    pub fn sum_dim(self, dim: usize) -> Self {
        either!(self, x => x.sum_dim(dim), x => x.sum_dim(dim))
    }

    /// The means along a dimension, which has one element then.
    #[must_use]
    pub fn mean_dim(self, dim: usize) -> Self {
        either!(self, x => x.mean_dim(dim), x => x.mean_dim(dim))
    }

    /// The softmax along the last dimension.
    #[must_use]
    pub fn softmax(self) -> Self {
        either!(self, x => x.softmax(), x => activation::softmax(x, D - 1))
    }

    /// The products of the matrices that the last two dimensions are.
    #[must_use]
    pub fn matmul(self, other: Self) -> Self {
        either!(self, x => x.matmul(other.into_host()), x => x.matmul(other.into_burn()))
    }

    /// Rounded to bf16. Operations take tensors of one precision. Products, and operations element by element, round
    /// their results to it; on the host the others give f32.
    #[must_use]
    pub fn into_bf16(self) -> Self {
        either!(self, x => x.into_bf16(), x => x.cast(FloatDType::BF16))
    }

    /// The same values in f32.
    #[must_use]
    pub fn into_f32(self) -> Self {
        either!(self, x => x.into_f32(), x => x.cast(FloatDType::F32))
    }
}

impl Tensor<1> {
    /// With the elements from `start` on replaced by `values`.
    #[must_use]
    pub fn replace(self, start: usize, values: Self) -> Self {
        #[cfg(feature = "cube")]
        let end = start + values.num_elements();
        either!(
            self,
            x => x.replace(start, &values.into_host().into_vec()),
            x => x.slice_assign(start..end, values.into_burn())
        )
    }
}

impl Tensor<2> {
    /// The rows at `places`.
    #[must_use]
    pub fn take_rows(self, places: &Places) -> Self {
        match (self.0, &places.0) {
            (Kind::Host(x), PlacesKind::Host(places)) => Self(Kind::Host(x.take_rows(places))),
            #[cfg(feature = "cube")]
            (Kind::Device(x), PlacesKind::Device(places)) => {
                Self(Kind::Device(x.select(0, places.clone())))
            }
            #[cfg(feature = "cube")]
            _ => panic!("places are where the rows are"),
        }
    }

    /// With each of `rows` added to that at its place. No two have the same place, since a device adds to one in
    /// any order.
    #[must_use]
    pub fn add_rows(self, places: &Places, rows: Self) -> Self {
        match (self.0, &places.0, rows.0) {
            (Kind::Host(x), PlacesKind::Host(places), Kind::Host(rows)) => {
                Self(Kind::Host(x.add_rows(places, rows)))
            }
            #[cfg(feature = "cube")]
            (Kind::Device(x), PlacesKind::Device(places), Kind::Device(rows)) => {
                let added = x.select_assign(0, places.clone(), rows, IndexingUpdateOp::Add);
                Self(Kind::Device(added))
            }
            #[cfg(feature = "cube")]
            _ => panic!("places are where the rows are"),
        }
    }

    /// The element of each row at its place, `[rows, 1]`.
    #[must_use]
    pub fn pick(self, places: &Places) -> Self {
        match (self.0, &places.0) {
            (Kind::Host(x), PlacesKind::Host(places)) => Self(Kind::Host(x.pick(places))),
            #[cfg(feature = "cube")]
            (Kind::Device(x), PlacesKind::Device(places)) => {
                let places = places.clone().reshape([x.dims()[0], 1]);
                Self(Kind::Device(x.gather(1, places)))
            }
            #[cfg(feature = "cube")]
            _ => panic!("places are where the rows are"),
        }
    }

    /// With 1 taken from the element of each row at its place.
    #[must_use]
    pub fn subtract_one_at(self, places: &Places) -> Self {
        match (self.0, &places.0) {
            (Kind::Host(x), PlacesKind::Host(places)) => {
                Self(Kind::Host(x.subtract_one_at(places)))
            }
            #[cfg(feature = "cube")]
            (Kind::Device(x), PlacesKind::Device(places)) => {
                let places = places.clone().reshape([x.dims()[0], 1]);
                let ones = burn::tensor::Tensor::ones(places.dims(), (&x.device(), x.dtype()));
                let taken = x.scatter(1, places, ones.neg(), IndexingUpdateOp::Add);
                Self(Kind::Device(taken))
            }
            #[cfg(feature = "cube")]
            _ => panic!("places are where the rows are"),
        }
    }

    /// The highest element of each row, `[rows, 1]`, and its place; of equal ones the first.
    #[must_use]
    pub fn highest(self) -> (Self, Places) {
        match self.0 {
            Kind::Host(x) => {
                let (values, places) = x.highest();
                (Self(Kind::Host(values)), Places(PlacesKind::Host(places)))
            }
            #[cfg(feature = "cube")]
            Kind::Device(x) => {
                let (values, places) = x.max_dim_with_indices(1);
                let places = places.flatten(0, 1);
                (
                    Self(Kind::Device(values)),
                    Places(PlacesKind::Device(places)),
                )
            }
        }
    }
}

/// The values of tensors, each row by row, and places.
pub type Read = (Vec<Vec<f32>>, Vec<Vec<u32>>);

/// The values of `tensors` and the places, all copied to the host at once.
///
/// # Errors
/// When the device cannot be read.
pub fn read_at_once(tensors: Vec<Tensor<2>>, places: Vec<Places>) -> Result<Read, Unreadable> {
    #[cfg(feature = "cube")]
    if let Some(Kind::Device(_)) = tensors.first().map(|tensor| &tensor.0) {
        return read_from_device(tensors, places);
    }
    let tensors: Result<_, _> = tensors.into_iter().map(Tensor::into_vec).collect();
    let places = places.into_iter().map(|places| match places.0 {
        PlacesKind::Host(places) => places,
        #[cfg(feature = "cube")]
        PlacesKind::Device(_) => panic!("places are where the rows are"),
    });
    Ok((tensors?, places.collect()))
}

#[cfg(feature = "cube")]
fn read_from_device(tensors: Vec<Tensor<2>>, places: Vec<Places>) -> Result<Read, Unreadable> {
    let num_tensors = tensors.len();
    let mut all = Transaction::default();
    for tensor in tensors {
        if let Kind::Device(tensor) = tensor.0 {
            all = all.register(tensor);
        }
    }
    for places in places {
        if let PlacesKind::Device(places) = places.0 {
            all = all.register(places);
        }
    }
    let all = all.try_execute().map_err(Unreadable::because)?;
    let (tensors, places) = all.split_at(num_tensors);
    let tensors = tensors.iter().cloned().map(TensorData::try_into_vec_as);
    let tensors: Result<_, _> = tensors.collect();
    let places = places.iter().cloned().map(|places| {
        let places = places.try_into_vec_as::<i64>()?;
        Ok(places.into_iter().map(|place| place as u32).collect())
    });
    let places: Result<_, burn::tensor::DataError> = places.collect();
    Ok((
        tensors.map_err(Unreadable::because)?,
        places.map_err(Unreadable::because)?,
    ))
}

macro_rules! operator {
    ($operator:ident, $method:ident, $of_host:ident) => {
        impl<const D: usize> $operator for Tensor<D> {
            type Output = Self;

            fn $method(self, other: Self) -> Self {
                either!(
                    self,
                    x => x.$of_host(other.into_host()),
                    x => x.$method(other.into_burn())
                )
            }
        }
    };
}

operator!(Add, add, plus);
operator!(Sub, sub, minus);
operator!(Mul, mul, times);
operator!(Div, div, over);

impl<const D: usize> fmt::Debug for Tensor<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tensor({:?} on {:?})", self.dims(), self.device())
    }
}

#[cfg(feature = "cube")]
impl<const D: usize> Tensor<D> {
    /// Burn's tensor, of values that are on one of its devices.
    #[must_use]
    pub fn burn(&self) -> Option<burn::tensor::Tensor<D>> {
        match &self.0 {
            Kind::Host(_) => None,
            Kind::Device(tensor) => Some(tensor.clone()),
        }
    }
}

#[cfg(feature = "cube")]
impl<const D: usize> From<burn::tensor::Tensor<D>> for Tensor<D> {
    fn from(tensor: burn::tensor::Tensor<D>) -> Self {
        Self(Kind::Device(tensor))
    }
}
