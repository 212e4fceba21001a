//! The keys in `[model]` that several families have. A family lists such a key as it is, or derives
//! a variant with its own range, default or description.

use std::ops::Bound::Included;

use muster_trainer::job::{Key, Kind, Table, TableError, TypedKey};

use crate::limits::{MAX_LAYERS, MAX_WIDTH};

/// The key `hidden` of the families with several hidden layers.
pub(crate) const HIDDEN: TypedKey<Vec<u32>> = TypedKey::new(
    Key::integers("model.hidden", MAX_LAYERS, MAX_WIDTH, "[64]")
        .default_to_example()
        .about("Width of each hidden layer."),
);

/// The key `hidden` of the recurrent families. Each time step computes up to four gates of this
/// width in one layer.
pub(crate) const HIDDEN_STATE: TypedKey<usize> = TypedKey::new(
    HIDDEN
        .key
        .kind(up_to(MAX_WIDTH / 4))
        .example("64")
        .about("Size of the hidden state."),
);

pub(crate) const DROPOUT: TypedKey<f64> = TypedKey::new(
    Key::fraction("model.dropout", "0.0")
        .default_to_example()
        .about("Dropout probability, applied to activations during training."),
);

// These have no description, because their meaning depends on the family.
pub(crate) const WIDTH: Key = Key::of("model.width", up_to(MAX_WIDTH), "64").default_to_example();
pub(crate) const NOISE: Key =
    Key::number("model.noise", Included(0.0), Included(1e3), "0.2").default_to_example();
pub(crate) const KL_WEIGHT: Key =
    Key::number("model.kl_weight", Included(0.0), Included(1e3), "1.0").default_to_example();

/// Returns the key that selects among a family's variants. `default` is in TOML.
pub(crate) const fn variant(names: &'static [&'static str], default: &'static str) -> Key {
    Key::choice("model.variant", "variant", names, default).default_to_example()
}

/// Returns the range of a width.
pub(crate) const fn up_to(max: u32) -> Kind {
    Kind::Integer {
        min: 1,
        max: max as u64,
    }
}

/// Returns the layer widths in `model.hidden`.
pub(crate) fn widths(options: &Table) -> Result<Vec<usize>, TableError> {
    let hidden = options.list(HIDDEN)?;
    Ok(hidden.into_iter().map(|size| size as usize).collect())
}
