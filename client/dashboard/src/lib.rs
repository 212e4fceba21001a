//! The web dashboard and the Prometheus endpoint. The server queries the cluster like any other
//! client, and modifies it only for requests that carry its access key.
//!
//! 1. [`serve`]: the HTTP server.
//! 2. [`overview`]: the current jobs, workers and coordinators, polled once per second while a
//!    browser is connected.
//! 3. `updates`: live updates, as server-sent events.
//! 4. [`metrics`]: metrics in the Prometheus text format.
//! 5. `actions`: routes that modify the cluster.
//! 6. `page/`: the browser code, which loads no external resources.

mod actions;
pub mod metrics;
pub mod overview;
mod serve;
mod updates;

pub use actions::{JobParser, ParsedJob};
pub use serve::{ConnectionFilter, WriteAccess, serve, serve_metrics};
