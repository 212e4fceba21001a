//! Unary and binary elementwise operations. Binary operations broadcast dimensions of size 1.

use crate::array::Array;
use crate::exponential::{exp, sigmoid};

impl Array {
    pub(crate) fn add_scalar(self, value: f32) -> Self {
        self.map(|x| x + value)
    }

    pub(crate) fn mul_scalar(self, value: f32) -> Self {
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

    /// Computes `max(x, 0)`, propagating NaN.
    pub(crate) fn relu(self) -> Self {
        self.map(|x| if x > 0.0 || x.is_nan() { x } else { 0.0 })
    }

    /// Selects the element of `other` where `self` is positive or NaN, and 0 elsewhere.
    pub(crate) fn where_positive(self, other: Self) -> Self {
        self.zip(other, |x, other| {
            let passes = x > 0.0 || x.is_nan();
            if passes { other } else { 0.0 }
        })
    }

    pub(crate) fn add(self, right: Self) -> Self {
        self.zip(right, |left, right| left + right)
    }

    pub(crate) fn sub(self, right: Self) -> Self {
        self.zip(right, |left, right| left - right)
    }

    pub(crate) fn mul(self, right: Self) -> Self {
        self.zip(right, |left, right| left * right)
    }

    pub(crate) fn div(self, right: Self) -> Self {
        self.zip(right, |left, right| left / right)
    }
}
