//! Job keys with the Rust type of their values, and the macro that declares them.

use std::fmt;
use std::marker::PhantomData;

use super::key::Key;

/// A job key whose value is a `T`. It stands for its path wherever one is expected.
#[derive(Debug)]
pub struct TypedKey<T> {
    /// The declaration.
    pub key: Key,
    value: PhantomData<fn() -> T>,
}

/// Declares a [`TypedKey`] constant for each key, and a list of all of them for a schema.
///
/// ```
/// # use muster_cluster::job::{Key, Table};
/// muster_cluster::declare_keys! {
///     KEYS:
///     MOMENTUM: f64 = Key::fraction("optimizer.momentum", "0.9").optional();
/// }
/// assert_eq!(KEYS[0].name, "momentum");
/// assert_eq!(Table::default().optional(MOMENTUM), Ok(None));
/// ```
#[macro_export]
macro_rules! declare_keys {
    ($(#[$doc:meta])* $visibility:vis $list:ident: $($name:ident: $type:ty = $key:expr;)+) => {
        $($visibility const $name: $crate::job::TypedKey<$type> = $crate::job::TypedKey::new($key);)+
        $(#[$doc])*
        $visibility const $list: &[$crate::job::Key] = &[$($name.key),+];
    };
}

impl<T> TypedKey<T> {
    /// Gives a type to a key that was created with its full path.
    #[must_use]
    pub const fn new(key: Key) -> Self {
        assert!(key.path.len() > key.name.len(), "the key has no section");
        Self {
            key,
            value: PhantomData,
        }
    }

    /// Returns the section and the name, such as `train.seed`.
    #[must_use]
    pub const fn path(self) -> &'static str {
        self.key.path
    }
}

impl TypedKey<String> {
    /// Returns the key with a type that the declaring crate does not know.
    #[must_use]
    pub const fn parsed_as<T>(self) -> TypedKey<T> {
        TypedKey::new(self.key)
    }
}

// Deriving these two would require them of `T`.
impl<T> Clone for TypedKey<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for TypedKey<T> {}

impl<T> AsRef<str> for TypedKey<T> {
    fn as_ref(&self) -> &str {
        self.key.path
    }
}

impl<T> fmt::Display for TypedKey<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.key.path)
    }
}
