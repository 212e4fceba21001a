//! All parameters of a model as one flat vector of f32, and the layout that names its parts.

mod layout;

pub use self::layout::{Entry, Group, Layout};
use crate::vector::Vector;

/// The parameters and buffers of a model.
pub type Arena = Vector;
