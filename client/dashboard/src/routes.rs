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

/// The static files embedded in the binary: path, content type and contents.
const ASSETS: [(&str, &str, &str); 10] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("../page/index.html"),
    ),
    (
        "/page.css",
        CSS_CONTENT_TYPE,
        include_str!("../page/page.css"),
    ),
    (
        "/uplot.css",
        CSS_CONTENT_TYPE,
        include_str!("../page/uplot.css"),
    ),
    (
        "/uplot.js",
        JS_CONTENT_TYPE,
        include_str!("../page/uplot.js"),
    ),
    ("/base.js", JS_CONTENT_TYPE, include_str!("../page/base.js")),
    (
        "/charts.js",
        JS_CONTENT_TYPE,
        include_str!("../page/charts.js"),
    ),
    ("/job.js", JS_CONTENT_TYPE, include_str!("../page/job.js")),
    (
        "/views.js",
        JS_CONTENT_TYPE,
        include_str!("../page/views.js"),
    ),
    ("/page.js", JS_CONTENT_TYPE, include_str!("../page/page.js")),
    (
        "/login.js",
        JS_CONTENT_TYPE,
        include_str!("../page/login.js"),
    ),
];

const CSS_CONTENT_TYPE: &str = "text/css";
const JS_CONTENT_TYPE: &str = "text/javascript";
