//! Tests of image references and of the token protocol. The `images` suite uses a real registry.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use super::*;

const INDEX: &str = r#"{"manifests":[{"digest":"a","platform":{"os":"linux","architecture":"arm64"}},{"digest":"b","platform":{"os":"unknown","architecture":"unknown"}}]}"#;

/// The output of `sha256sum` for [`INDEX`].
const INDEX_DIGEST: &str = "455a64eeb1048ede8e4bb7e04f9efbfd410e7c03680bbccb6df57b47ed8360b5";

/// Starts a registry that has `team/app:1`, and issues tokens to `user` with the password `pass`.
fn start_registry() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request = String::from_iter(lines.take_while(|line| !line.is_empty()));
            let is_login = request
                .contains("/token?service=s&scope=repository%3Ateam%2Fapp%3Apull")
                && request.contains("Basic dXNlcjpwYXNz");
            let (status, body) = if is_login {
                (200, r#"{"token":"issued","access_token":"issued"}"#)
            } else if !request.contains("Bearer issued") {
                (401, "")
            } else if request.starts_with("GET /v2/team/app/manifests/1 ") {
                (200, INDEX)
            } else {
                (404, "")
            };
            let reply = format!(
                "HTTP/1.1 {status} -\r\nConnection: close\r\nWWW-Authenticate: Bearer \
                 realm=\"http://{address}/token\",service=\"s\",scope=\"x:pull,push\"\r\n\r\n{body}"
            );
            stream.write_all(reply.as_bytes()).unwrap();
        }
    });
    address.to_string()
}

fn look_up(image: &str, variables: &[(&str, &str)]) -> io::Result<ImageInfo> {
    let variables = variables
        .iter()
        .map(|&(name, value)| (name.into(), value.into()));
    inspect_with(&image.parse().unwrap(), &Variables::new(variables))
}

#[test]
fn tag_is_pinned_with_credentials_from_variables_or_a_login() {
    let registry = start_registry();
    let image = format!("{registry}/team/app:1");
    let login = [(USERNAME_ENV_VAR, "user"), (PASSWORD_ENV_VAR, "pass")];
    let info = look_up(&image, &login).unwrap();
    assert_eq!(info.pinned.digest(), Some(INDEX_DIGEST));
    assert_eq!(info.platforms, ["linux/arm64"]);

    let home = tempfile::tempdir().unwrap();
    let logins = serde_json::json!({ "auths": { &registry: { "auth": "dXNlcjpwYXNz" } } });
    std::fs::create_dir(home.path().join(".docker")).unwrap();
    std::fs::write(home.path().join(".docker/config.json"), logins.to_string()).unwrap();
    let home = [("HOME", home.path().to_str().unwrap())];
    assert_eq!(look_up(&image, &home).unwrap(), info);
}

#[test]
fn refusals_name_their_cause() {
    let image = format!("{}/team/app:2", start_registry());
    for (password, expected) in [
        ("", "needs credentials"),
        ("wrong", "refused the credentials"),
        ("pass", "has no such image"),
    ] {
        let login = [(USERNAME_ENV_VAR, "user"), (PASSWORD_ENV_VAR, password)];
        let error = look_up(&image, &login).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn references_are_completed_as_by_docker() {
    let complete = |text: &str| text.parse::<ImageReference>().map(|it| it.to_string());
    for (text, expected) in [
        ("python", "docker.io/library/python:latest"),
        ("docker://team/app:2.1-GPU", "docker.io/team/app:2.1-GPU"),
        ("localhost:5000/a/b", "localhost:5000/a/b:latest"),
    ] {
        assert_eq!(complete(text).as_deref(), Ok(expected));
    }
    let pinned = complete(&format!("r.example/a:1@sha256:{INDEX_DIGEST}"));
    assert_eq!(pinned, Ok(format!("r.example/a@sha256:{INDEX_DIGEST}")));
    for text in [
        "",
        "App",
        "a b",
        "-a",
        "a:",
        "a/../b",
        "a@sha256:1",
        "a:sha256:1",
        "a.sif",
        "oras://a",
    ] {
        assert!(complete(text).is_err(), "{text}");
    }
}
