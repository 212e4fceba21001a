//! The keys in `[model]` that every family has.

use std::path::PathBuf;

use muster_cluster::job::keys::built_in::MODEL_DIGEST;
use muster_cluster::job::{Affects, Key, Kind, TypedKey};

/// The key that selects the family.
pub const FAMILY: TypedKey<String> = TypedKey::new(
    Key::choice("model.family", "model family", &[], "\"cnn\"").about("The model architecture."),
);

muster_cluster::declare_keys! {
    /// The keys that configure fine-tuning.
    pub FINE_TUNING_KEYS:
    FROM: PathBuf = Key::of("model.from", Kind::Path, "\"model.safetensors\"")
        .optional()
        .affects(Affects::Nothing)
        .about("Pretrained weights for fine-tuning: a Muster or PyTorch file or URL, or a job.");
    RENAME: Vec<String> = Key::of("model.rename", Kind::TextList, "[\"0=fc1\", \"2=fc2\"]")
        .optional()
        .about("Layers of the pretrained model to rename, as \"old=new\" pairs.");
    FREEZE: Vec<String> = Key::of("model.freeze", Kind::TextList, "[\"conv1\"]")
        .optional()
        .about("Layers to freeze during fine-tuning; their parameters are not updated.");
    FROM_DIGEST: String = Key::of(MODEL_DIGEST, Kind::Text, "\"\"")
        .optional()
        .about("Hash of the pretrained weights. Muster sets this key; do not set it yourself.");
}
