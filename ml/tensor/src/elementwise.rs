//! Functions of each element, and of each pair of elements; dimensions of one element repeat.

use crate::array::Array;
use crate::exponential::{exp, sigmoid};

impl Array {
    pub(crate) fn plus_scalar(self, value: f32) -> Self {
        self.map(|x| x + value)
    }

    pub(crate) fn times_scalar(self, value: f32) -> Self {
        self.map(|x| x * value)
    }

    pub(crate) fn recip(self) -> Self {
        self.map(|x| 1.0 / x)
    }

    pub(crate) fn sqrt(self) -> Self {
        self.map(f32::sqrt)
    }

    pub(crate) fn exp(self) -> Self {
        self.map(exp)
    }

    pub(crate) fn log(self) -> Self {
        self.map(f32::ln)
    }

    pub(crate) fn sigmoid(self) -> Self {
        self.map(sigmoid)
    }

    /// What is no number stays so.
    pub(crate) fn relu(self) -> Self {
        self.map(|x| if x > 0.0 || x.is_nan() { x } else { 0.0 })
    }

    /// The elements of `other` where these are above 0, or no numbers; 0 elsewhere.
    pub(crate) fn where_positive(self, other: Self) -> Self {
        self.zip(other, |own, other| {
            let passes = own > 0.0 || own.is_nan();
            if passes { other } else { 0.0 }
        })
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.zip(other, |one, other| one + other)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.zip(other, |one, other| one - other)
    }

    pub(crate) fn times(self, other: Self) -> Self {
        self.zip(other, |one, other| one * other)
    }

    pub(crate) fn over(self, other: Self) -> Self {
        self.zip(other, |one, other| one / other)
    }
}
