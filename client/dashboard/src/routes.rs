//! The table of routes. The router is built only from this table, so every route has a rule.

use axum::handler::Handler;
use axum::http::header;
use axum::routing::{self, MethodRouter};
use axum::{Router, middleware};

use crate::access::{self, App, Rule};
use crate::{actions, queries, updates};

/// A route of the dashboard.
#[derive(Debug)]
pub struct Route {
    /// The HTTP method, in upper case.
    pub method: &'static str,
    /// The path, with parameters in braces.
    pub path: &'static str,
    /// The callers that may use the route.
    pub rule: Rule,
    handler: MethodRouter<App>,
}

/// Returns every route. `page/openapi.json` describes those that are not static files.
#[must_use]
pub fn routes() -> Vec<Route> {
    use Rule::{Public, Read, Write};
    let file = |content_type, text| ([(header::CONTENT_TYPE, content_type)], text);
    let openapi = file("application/json", include_str!("../page/openapi.json"));
    let api = [
        get("/api/openapi.json", Read, openapi),
        get("/api/session", Read, access::session),
        post("/api/login", Read, access::log_in),
        post("/api/logout", Read, access::log_out),
        get("/api/cluster", Read, queries::cluster),
        get("/api/jobs/{job}", Read, queries::job),
        get("/api/jobs/{job}/curves", Read, queries::job_curves),
        get("/api/jobs/{job}/settings", Read, queries::job_settings),
        get("/api/workers/{worker}/curves", Read, queries::worker_curves),
        get("/api/timeline", Read, queries::timeline),
        get("/api/usage", Read, queries::usage),
        get("/api/updates", Read, updates::updates),
        get("/metrics", Read, queries::prometheus),
        post("/api/check", Write, actions::check_job),
        post("/api/hooks/test", Write, actions::test_hooks),
        post("/api/jobs", Write, actions::submit),
        post("/api/jobs/{job}/cancel", Write, actions::cancel),
        post("/api/jobs/{job}/scale", Write, actions::scale),
        post("/api/workers/{worker}/drain", Write, actions::drain),
    ];
    let page = ASSETS.map(|(path, content_type, text)| get(path, Public, file(content_type, text)));
    api.into_iter().chain(page).collect()
}

/// Returns a router that applies each route's rule before its handler.
pub(crate) fn router(app: App) -> Router {
    let mut router = Router::new();
    for route in routes() {
        let guard = middleware::from_fn_with_state((app.clone(), route.rule), access::enforce);
        router = router.route(route.path, route.handler.route_layer(guard));
    }
    router.with_state(app)
}

fn get<T: 'static>(path: &'static str, rule: Rule, handler: impl Handler<T, App>) -> Route {
    Route {
        method: "GET",
        path,
        rule,
        handler: routing::get(handler),
    }
}

fn post<T: 'static>(path: &'static str, rule: Rule, handler: impl Handler<T, App>) -> Route {
    Route {
        method: "POST",
        path,
        rule,
        handler: routing::post(handler),
    }
}

/// Embeds a file of the page, and returns its entry in [`ASSETS`].
macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        (
            concat!("/", $name),
            $content_type,
            include_str!(concat!("../page/", $name)),
        )
    };
}

/// The static files embedded in the binary: path, content type and contents.
const ASSETS: [(&str, &str, &str); 15] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("../page/index.html"),
    ),
    asset!("page.css", CSS_CONTENT_TYPE),
    asset!("uplot.css", CSS_CONTENT_TYPE),
    asset!("uplot.js", JS_CONTENT_TYPE),
    asset!("base.js", JS_CONTENT_TYPE),
    asset!("charts.js", JS_CONTENT_TYPE),
    asset!("job.js", JS_CONTENT_TYPE),
    asset!("views.js", JS_CONTENT_TYPE),
    asset!("page.js", JS_CONTENT_TYPE),
    asset!("login.js", JS_CONTENT_TYPE),
    asset!("job-details.js", JS_CONTENT_TYPE),
    asset!("job-list.js", JS_CONTENT_TYPE),
    asset!("logs.js", JS_CONTENT_TYPE),
    asset!("pools.js", JS_CONTENT_TYPE),
    asset!("sweep.js", JS_CONTENT_TYPE),
];

const CSS_CONTENT_TYPE: &str = "text/css";
const JS_CONTENT_TYPE: &str = "text/javascript";
