//! The keys in `[optimizer]` that several optimizers have.

use std::ops::Bound::{Excluded, Included};

use muster_cluster::job::{Affects, Key, TypedKey};

/// The key that selects the optimizer.
pub const KIND: TypedKey<String> = TypedKey::new(
    Key::choice("optimizer.kind", "optimizer", &[], "\"adamw\"")
        .default_to_example()
        .about("The optimization algorithm."),
);

/// The base learning rate.
pub const LEARNING_RATE: TypedKey<f64> = TypedKey::new(
    Key::number(
        "optimizer.learning_rate",
        Excluded(0.0),
        Included(1e6),
        "0.001",
    )
    .default_to_example()
    .affects(Affects::Steps)
    .about("The base learning rate, before warmup and the schedule are applied."),
);

/// The weight decay. Each optimizer lists this key or a variant of it, because the defaults differ.
pub const WEIGHT_DECAY: TypedKey<f64> = TypedKey::new(
    Key::number(
        "optimizer.weight_decay",
        Included(0.0),
        Included(1e6),
        "0.0",
    )
    .default_to_example()
    .affects(Affects::Steps)
    .about("Weight decay, added to the gradient (L2 penalty)."),
);

/// Adam's decay rate of the first moment.
pub const BETA1: TypedKey<f64> = TypedKey::new(
    Key::fraction("optimizer.beta1", "0.9")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Decay rate of the first moment estimate."),
);

/// Adam's decay rate of the second moment.
pub const BETA2: TypedKey<f64> = TypedKey::new(
    Key::fraction("optimizer.beta2", "0.999")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Decay rate of the second moment estimate."),
);

/// Adam's term for numerical stability.
pub const EPSILON: TypedKey<f64> = TypedKey::new(
    Key::number("optimizer.epsilon", Included(1e-30), Included(1.0), "1e-8")
        .default_to_example()
        .affects(Affects::Steps)
        .about("Added to the square root of the second moment for numerical stability."),
);

/// The momentum factor. With 0 there is no momentum buffer, so a resumed job cannot turn momentum
/// on or off.
pub const MOMENTUM: TypedKey<f64> = TypedKey::new(
    Key::fraction("optimizer.momentum", "0.0")
        .default_to_example()
        .affects(Affects::Steps)
        .incompatible_at("0.0")
        .about("Momentum factor: the fraction of the previous update that is carried over."),
);
