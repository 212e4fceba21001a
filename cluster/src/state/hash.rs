//! The hasher for the digests that identify checkpoints and the entries of a job's ledger (its
//! record of which ranks ran which steps).

/// Hashes a sequence of fields. Strings are length-prefixed, so field boundaries are unambiguous.
#[derive(Default)]
pub(super) struct FieldHasher(blake3::Hasher);

impl FieldHasher {
    pub(super) fn numbers(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.0.update(&number.to_le_bytes());
        }
    }

    pub(super) fn text(&mut self, text: &str) {
        self.numbers(&[text.len() as u64]);
        self.0.update(text.as_bytes());
    }

    pub(super) fn hex(&self) -> String {
        self.0.finalize().to_hex().to_string()
    }
}
