//! All parameters of a model as one flat f32 vector, with a layout that names its tensors.

mod layout;

pub use self::layout::{Entry, Group, Layout};
use crate::vector::Vector;

/// The parameters and buffers of a model.
pub type FlatParams = Vector;
