//! Derives the tokens and the trace ID that a job's processes share.

/// Derives a token that a job's processes use to authenticate each other. Each `purpose` gives a
/// different token. `key` is the job's random key. A job that an older build accepted has none, and
/// uses the cluster ID, which is not secret.
pub(crate) fn derive_token(key: &[u8], purpose: &[u8], job: &str) -> Vec<u8> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(key);
    hasher.update(purpose);
    hasher.update(job.as_bytes());
    hasher.finalize().as_bytes()[..16].to_vec()
}

/// Returns the OpenTelemetry trace ID of one submission of a job.
pub(crate) fn trace_id(cluster_id: &[u8; 16], job: &str, submitted_ms: u64) -> Vec<u8> {
    derive_token(cluster_id, &submitted_ms.to_le_bytes(), job)
}
