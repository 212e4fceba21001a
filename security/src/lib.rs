//! Certificates, join tokens and TLS connections.
