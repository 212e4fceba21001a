//! The web dashboard and the Prometheus endpoint. The server queries the cluster like any other
//! client, and modifies it only for requests that carry its access key.
//!
//! 1. [`serve()`] and [`serve_https`]: the servers. `https`: TLS, and the limits on connections.
//! 2. [`routes()`]: every route with its [`Rule`]. `access` applies the rules, and `logins` keeps
//!    the tokens and cookies of a secure coordinator's callers.
//! 3. `queries` and `actions`: the routes that read and modify the cluster. `error`: their
//!    refusals.
//! 4. [`overview`]: the current jobs, workers and coordinators, polled once per second while a
//!    browser is connected. [`feed`]: one viewer's updates. `updates`: those updates as server-sent
//!    events. `timeline`: recent events.
//! 5. [`metrics`]: metrics in the Prometheus text format.
//! 6. `page/`: the browser code, which loads no external resources. `page.js` picks the view.

mod access;
mod actions;
mod error;
pub mod feed;
mod https;
mod logins;
pub mod metrics;
pub mod overview;
mod queries;
mod routes;
mod serve;
mod timeline;
mod updates;

pub use access::{JobForm, ParsedJob, Rule, Submitted, WriteAccess};
pub use routes::{Route, routes};
pub use serve::{ConnectionFilter, serve, serve_https, serve_metrics};
