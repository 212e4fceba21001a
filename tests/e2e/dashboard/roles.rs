//! Every HTTP route of a secure cluster, called without an identity and with each role.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use expect_test::expect;
use muster_dashboard::{Rule, routes};
use muster_tests::Cluster;
use serde_json::{Value, json};

use super::curl::{Site, bearer};
use super::{BINARY, next_event};

/// Starts a secure cluster with the drained worker `w`, and the queued jobs `of-alice` and
/// `of-bob`.
fn cluster_with_jobs() -> (Cluster, Site) {
    let mut cluster = Cluster::without_processes(BINARY);
    let muster = cluster.sandbox.muster();
    let site = Site::coordinator(&mut cluster, muster, &["--secure"]);
    cluster.start_secure_worker("w", &[]);
    cluster.wait_for_workers(1);
    let _ = cluster.run_ok(&["drain", "w"]);
    for user in ["alice", "bob"] {
        cluster.log_in(user, "submitter");
        let mut submit = cluster.muster_as(user);
        submit.args(["submit", "small.toml", "--set", &format!("name=of-{user}")]);
        let output = submit.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    (cluster, site)
}

/// Calls every route that `is_included` selects with each site and header. Returns one line of
/// statuses per route.
fn statuses(callers: &[(&Site, String)], body: &Value, is_included: fn(Rule) -> bool) -> String {
    let mut table = String::new();
    for route in routes().iter().filter(|route| is_included(route.rule)) {
        let path = route
            .path
            .replace("{job}", "of-alice")
            .replace("{worker}", "w");
        for (site, header) in callers {
            let response = site.request(route.method, &path, header, body);
            write!(table, "{} ", response.status).unwrap();
            if response.status >= 400 {
                assert!(response.json()["error"].is_string(), "{path}");
            }
        }
        writeln!(table, "{} {}", route.method, route.path).unwrap();
    }
    table
}

#[test]
fn every_route_checks_every_role() {
    let (cluster, site) = cluster_with_jobs();
    let tokens = [
        cluster.token("viewer", &[]),
        cluster.token("submitter", &["--user", "alice"]),
        cluster.token("submitter", &["--user", "bob"]),
        cluster.token("admin", &["--user", "carol"]),
        cluster.token("worker", &[]),
        cluster.token("coordinator", &[]),
    ];
    let headers = tokens.iter().map(|token| bearer(token));
    let headers = std::iter::once(String::new()).chain(headers);
    let callers: Vec<_> = headers.map(|header| (&site, header)).collect();
    // No identity, viewer, the job's submitter, another submitter, admin, worker, coordinator.
    expect![[r#"
        401 200 200 200 200 401 401 GET /api/openapi.json
        401 200 200 200 200 401 401 GET /api/session
        401 200 200 200 200 401 401 POST /api/login
        401 200 200 200 200 401 401 POST /api/logout
        401 200 200 200 200 401 401 GET /api/cluster
        401 200 200 403 200 401 401 GET /api/jobs/{job}
        401 200 200 403 200 401 401 GET /api/jobs/{job}/curves
        401 200 200 403 200 401 401 GET /api/jobs/{job}/settings
        401 200 200 200 200 401 401 GET /api/workers/{worker}/curves
        401 200 200 200 200 401 401 GET /api/timeline
        401 200 200 200 200 401 401 GET /api/usage
        401 200 200 200 200 401 401 GET /api/updates
        401 200 200 200 200 401 401 GET /metrics
        401 403 403 403 403 401 401 POST /api/check
        401 403 403 403 403 401 401 POST /api/hooks/test
        401 403 403 403 403 401 401 POST /api/jobs
        401 403 403 403 403 401 401 POST /api/jobs/{job}/cancel
        401 403 403 403 403 401 401 POST /api/jobs/{job}/scale
        401 403 403 403 403 401 401 POST /api/workers/{worker}/drain
        200 200 200 200 200 200 200 GET /
        200 200 200 200 200 200 200 GET /page.css
        200 200 200 200 200 200 200 GET /uplot.css
        200 200 200 200 200 200 200 GET /uplot.js
        200 200 200 200 200 200 200 GET /base.js
        200 200 200 200 200 200 200 GET /charts.js
        200 200 200 200 200 200 200 GET /job.js
        200 200 200 200 200 200 200 GET /views.js
        200 200 200 200 200 200 200 GET /page.js
        200 200 200 200 200 200 200 GET /login.js
        200 200 200 200 200 200 200 GET /job-details.js
        200 200 200 200 200 200 200 GET /job-list.js
        200 200 200 200 200 200 200 GET /logs.js
        200 200 200 200 200 200 200 GET /pools.js
        200 200 200 200 200 200 200 GET /sweep.js
    "#]]
    .assert_eq(&statuses(&callers, &json!({}), |_| true));

    let openapi = site.get("/api/openapi.json", &tokens[0]).json();
    let mut described = BTreeSet::new();
    for (path, item) in openapi["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let needs_key = operation["security"][0].get("key").is_some();
            if method != "parameters" {
                described.insert((method.to_uppercase(), path.as_str(), needs_key));
            }
        }
    }
    let served = routes()
        .into_iter()
        .filter(|route| route.rule != Rule::Public);
    let served = served.map(|route| {
        (
            route.method.to_owned(),
            route.path,
            route.rule == Rule::Write,
        )
    });
    assert_eq!(described, served.collect::<BTreeSet<_>>());
}

#[test]
fn submitter_sees_only_their_own_jobs() {
    let (cluster, site) = cluster_with_jobs();
    let viewer = cluster.token("viewer", &[]);
    let bob = cluster.token("submitter", &["--user", "bob"]);
    for path in ["/metrics", "/api/usage"] {
        let is_in = |token: &str| site.get(path, token).text().contains("\"alice\"");
        assert_eq!((is_in(&viewer), is_in(&bob)), (true, false), "{path}");
    }
    let _ = cluster.run_ok(&["cancel", "of-alice"]);
    // The viewer asks first, so that the other job is in any cache.
    for path in ["/metrics", "/api/cluster", "/api/timeline"] {
        let is_in = |token: &str| {
            let text = site.get(path, token).text();
            text.contains("of-alice") || text.contains("muster_jobs{state=\"cancelled\"} 1")
        };
        assert_eq!((is_in(&viewer), is_in(&bob)), (true, false), "{path}");
    }
    let metrics = site.get("/metrics", &bob).text();
    assert!(metrics.contains("muster_job=\"of-bob\""), "{metrics}");
    assert!(
        metrics.contains("muster_worker_connected{worker=\"w\"} 1"),
        "{metrics}"
    );

    let mut streams = [&viewer, &bob].map(|token| site.get("/api/updates", token));
    let num_jobs = streams.each_mut().map(|stream| {
        next_event(&mut stream.body, "cluster", |cluster| {
            Some(cluster["jobs"].as_array()?.len())
        })
    });
    assert_eq!(num_jobs, [2, 1]);
    let mut stream = site.get("/api/updates?job=of-alice", &bob);
    let job = next_event(&mut stream.body, "job", |job| Some(job.clone()));
    assert!(job["error"].is_string() && job["state"].is_null(), "{job}");
}

#[test]
fn local_dashboard_has_the_role_of_its_login() {
    let (mut cluster, _) = cluster_with_jobs();
    cluster.log_in("vera", "viewer");
    cluster.log_in("carol", "admin");
    let sites = ["vera", "bob", "carol"].map(|user| Site::local(&mut cluster, user));
    let mut callers = vec![(&sites[2].0, String::new())];
    callers.extend(sites.iter().map(|(site, key)| (site, bearer(key))));
    let text = std::fs::read_to_string(cluster.sandbox.path().join("small.toml")).unwrap();
    let body = json!({ "text": text, "max": 1, "drains": true });
    let (site, header) = &callers[1];
    site.request("POST", "/api/jobs", header, &body)
        .assert_refused(403, "viewer vera is not allowed");
    assert_eq!(site.get("/api/session", "").json()["user"], "vera");
    // An admin without the key, viewer, another submitter, admin. The cluster has no hooks, and
    // the admin and the submitter each get a job with the same name.
    expect![[r#"
        403 200 200 200 POST /api/check
        403 403 403 400 POST /api/hooks/test
        403 403 200 200 POST /api/jobs
        403 403 403 200 POST /api/jobs/{job}/cancel
        403 403 403 200 POST /api/jobs/{job}/scale
        403 403 403 200 POST /api/workers/{worker}/drain
    "#]]
    .assert_eq(&statuses(&callers, &body, |rule| rule == Rule::Write));
    for (job, owner) in [("digits", "bob"), ("digits@carol", "carol")] {
        assert_eq!(
            site.get(&format!("/api/jobs/{job}"), "").json()["owner"],
            owner
        );
    }
    let (site, header) = &callers[3];
    let renamed = json!({ "text": text.replace("name = \"digits\"", "name = \"of-carol\"") });
    assert_eq!(
        site.request("POST", "/api/jobs", header, &renamed).status,
        200
    );
}
