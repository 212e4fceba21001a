//! Single operations on a bucket: retries, time limits, the credential chain and error messages.

use std::sync::Arc;

use muster_storage::{Error, Store};
use muster_tests::{S3, S3Fault};

use super::conformance::{download, pattern};
use super::{NO_KEYS, assert_contains, profile, variables};

fn open(s3: &S3, changes: &[(&str, &str)]) -> Result<Arc<dyn Store>, Error> {
    muster_storage::open_with(&s3.url("x"), variables(s3, changes))
}

/// Returns the error of a listing, and checks that it has no secret.
fn problem(s3: &S3, changes: &[(&str, &str)]) -> String {
    let error = open(s3, changes).and_then(|store| store.list());
    let error = error.unwrap_err();
    assert!(!format!("{error:?}").contains(S3::SECRET), "{error:?}");
    error.to_string()
}

#[test]
fn transfers_survive_503s_and_dropped_connections() {
    let Some(s3) = S3::enter("transfers_survive_503s_and_dropped_connections") else {
        return;
    };
    let store = open(&s3, &[]).unwrap();
    let bytes = pattern(17 << 20);
    s3.inject(S3Fault::Unavailable, 2, "POST");
    s3.inject(S3Fault::Disconnect, 2, "partNumber=2");
    s3.inject(S3Fault::Disconnect, 2, "GET");
    store.put("a", &[&bytes]).unwrap();
    assert!(download(&*store, "a") == bytes);
    assert_eq!(s3.failed_requests().len(), 6);

    // An upload that fails for good leaves the old object, and no parts.
    s3.inject(S3Fault::Expired, usize::MAX, "partNumber=3");
    let error = store.put("a", &[&bytes[1..]]).unwrap_err().to_string();
    assert_contains(&error, &[&s3.url("x/a"), "expired"]);
    assert!(s3.get("x/a") == bytes);
    assert_eq!(s3.uploads(), [""; 0]);
}

#[test]
fn bucket_errors_name_the_cause_and_the_remedy() {
    let Some(s3) = S3::enter("bucket_errors_name_the_cause_and_the_remedy") else {
        return;
    };
    let cases: [(&[(&str, &str)], &str); 10] = [
        (&NO_KEYS, "no AWS credentials were found; set AWS_"),
        (&NO_KEYS[..1], "only one of the access key id and"),
        (&[("AWS_ACCESS_KEY_ID", "wrong")], "check the access key"),
        (&[("AWS_SESSION_TOKEN", "a\nb")], "an invalid character"),
        (&[("AWS_REGION", "a\nb")], "region is invalid"),
        (&[("AWS_ENDPOINT_URL", "host:1")], "expected a URL like"),
        (&[("AWS_CA_BUNDLE", "/missing")], "correct AWS_CA_BUNDLE"),
        (&[("AWS_CA_BUNDLE", "/dev/null")], "in PEM format"),
        (&[("MUSTER_STORE_TIMEOUT", "0")], "a positive number"),
        (
            &[NO_KEYS[0], NO_KEYS[1], ("AWS_PROFILE", "lab")],
            "correct AWS_PROFILE",
        ),
    ];
    for (changes, expected) in cases {
        assert_contains(&problem(&s3, changes), &[&s3.url("x"), expected]);
    }
    for (fault, seconds, expected) in [
        (S3Fault::Expired, "30", "have expired; renew them"),
        (S3Fault::Unavailable, "60", "(HTTP 503 SlowDown)"),
        (S3Fault::Stall, "1", "did not answer within 1 s"),
    ] {
        s3.inject(fault, usize::MAX, "GET");
        let problem = problem(&s3, &[("MUSTER_STORE_TIMEOUT", seconds)]);
        assert_contains(&problem, &[expected]);
        s3.heal();
    }
    let missing = muster_storage::open_with("s3://missing/x", s3.variables()).unwrap();
    let error = missing.check_writable().unwrap_err().to_string();
    assert_contains(&error, &["s3://missing/x", "bucket does not exist"]);
}

#[test]
fn credentials_come_from_profiles_processes_and_metadata() {
    let Some(s3) = S3::enter("credentials_come_from_profiles_processes_and_metadata") else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let write = |name: &str, text: &str| std::fs::write(path(name), text).unwrap();
    let open = |changes: &[(&str, &str)]| open(&s3, &[&NO_KEYS[..], changes].concat()).unwrap();
    s3.inject(S3Fault::Expired, usize::MAX, S3::KEY);

    write("credentials", &profile("lab", S3::KEY));
    let file = path("credentials");
    let store = open(&[
        ("AWS_SHARED_CREDENTIALS_FILE", &file),
        ("AWS_PROFILE", "lab"),
    ]);
    assert_contains(&store.list().unwrap_err().to_string(), &["expired"]);
    write("credentials", &profile("lab", S3::OTHER_KEY));
    store.list().expect("the changed file is read again");

    let keys = serde_json::json!({ "AccessKeyId": S3::OTHER_KEY, "SecretAccessKey": S3::SECRET });
    let endpoint = s3.endpoint();
    let json = path("keys.json");
    write(
        "config",
        &format!("[default]\nendpoint_url = {endpoint}\ncredential_process = cat {json}\n"),
    );
    let store = open(&[
        ("AWS_CONFIG_FILE", &path("config")),
        ("AWS_ENDPOINT_URL", ""),
    ]);
    let error = store.list().unwrap_err().to_string();
    assert_contains(&error, &["credential_process", "exit status: 1"]);
    write("keys.json", &keys.to_string());
    store.list().expect("the process prints keys");

    write("token", "token");
    let container = format!("{endpoint}/latest/role");
    let store = open(&[
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &container),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &path("token")),
    ]);
    store.list().expect("the container's endpoint has keys");

    let store = open(&[("AWS_EC2_METADATA_DISABLED", "false")]);
    store.list().expect("the metadata service has keys");
    s3.inject(S3Fault::Unavailable, 1, "/latest/");
    open(&[]).list().expect_err("the service is disabled");
    assert!(!s3.failed_requests().concat().contains("/latest/"));
    store.list().expect("expired keys are refreshed");
    assert!(s3.failed_requests().concat().contains("/latest/"));
}
