//! The former path of [`crate::sequential`], with the former names of its items.

pub use crate::sequential::*;
pub use crate::sequential::{ForwardState as Kept, SequentialModel as Chain};

/// Deprecated name of [`GradientHook`].
#[deprecated(note = "renamed to `GradientHook`")]
pub type Tell<'a> = GradientHook<'a>;

/// Deprecated name of [`DeferredMetrics`].
#[deprecated(note = "renamed to `DeferredMetrics`")]
pub type LateMetrics<'a> = DeferredMetrics<'a>;
