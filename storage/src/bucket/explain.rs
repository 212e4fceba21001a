//! Turns an error of `object_store` into a cause and a remedy.
//!
//! The original text is never shown. It includes the request's URL, which may hold a signature, and
//! the response's body, in which S3 repeats an expired token.

use std::error::Error;
use std::io::{self, ErrorKind};

use object_store::client::HttpError;

use crate::credentials::CredentialError;
use crate::location::consists_of;

pub(super) fn explain(error: &(dyn Error + 'static)) -> io::Error {
    let chain = || std::iter::successors(Some(error), |error| (*error).source());
    if let Some(problem) = chain().find(|error| error.is::<CredentialError>()) {
        return io::Error::new(ErrorKind::PermissionDenied, problem.to_string());
    }
    let cause = chain().last().unwrap_or(error).to_string();
    // `object_store` keeps the types that hold the status and the body private.
    let text = error.to_string();
    let status = text.split_once("status code: ");
    let status: Option<u16> = status.and_then(|(_, rest)| rest.get(..3)?.parse().ok());
    let mut signs = [
        "performing token request",
        "federated token file",
        "account get-access-token",
    ]
    .into_iter();
    let is_token_failure = signs.any(|words| text.contains(words));
    if is_token_failure && !matches!(status, Some(408 | 429 | 500..)) {
        let message = "no access token could be obtained; set GOOGLE_APPLICATION_CREDENTIALS or \
                       the AZURE_* credentials, or give the machine an identity";
        return io::Error::new(ErrorKind::PermissionDenied, message);
    }
    if chain().any(<dyn Error>::is::<HttpError>) {
        let remedy = if cause.contains("UnknownIssuer") {
            "name the file of a private CA in AWS_CA_BUNDLE or SSL_CERT_FILE"
        } else {
            "check the network and the endpoint"
        };
        return io::Error::other(format!(
            "the connection to the store failed ({}); {remedy}",
            without_queries(&cause)
        ));
    }
    match status {
        Some(status) => explain_response(status, &text),
        None if text.contains("error response") => explain_response(500, &text),
        None if text.contains("redirect without LOCATION") => explain_response(301, ""),
        None => io::Error::other(without_queries(&cause)),
    }
}

/// Explains an HTTP status, using the error code in `body` if there is one.
pub(super) fn explain_response(status: u16, body: &str) -> io::Error {
    use ErrorKind::{InvalidInput, NotFound, Other, PermissionDenied};
    let code = elements(body, "Code").next();
    let code = code.filter(|code| code.len() <= 64 && consists_of(code, ""));
    let (kind, message) = match (status, code.unwrap_or_default()) {
        (_, "NoSuchBucket" | "ContainerNotFound") => (
            NotFound,
            "the bucket does not exist; create it, or correct its name",
        ),
        (_, "ExpiredToken" | "ExpiredTokenException" | "TokenRefreshRequired") => {
            (PermissionDenied, "the credentials have expired; renew them")
        }
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken") => (
            PermissionDenied,
            "the store rejected the credentials; check the access key and its secret",
        ),
        (_, "InvalidIdentityToken") => (
            PermissionDenied,
            "the web identity was rejected; check AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN",
        ),
        (_, "RequestTimeTooSkewed") => (
            PermissionDenied,
            "this machine's clock differs from the store's; set the clock",
        ),
        (301, _) | (_, "AuthorizationHeaderMalformed") => (
            InvalidInput,
            "the bucket is in another region; set AWS_REGION to that region",
        ),
        (_, "NoSuchUpload") => (Other, "the upload was cancelled by another process"),
        (401 | 403, _) => (
            PermissionDenied,
            "access was denied; check that the credentials are valid and may list, read, write \
             and delete here",
        ),
        (404, _) => (NotFound, "there is no such object"),
        (412, _) => (Other, "the object changed while it was read; try again"),
        (408 | 429 | 500.., _) => (
            Other,
            "the store is unavailable or overloaded; try again later",
        ),
        _ => (
            Other,
            "the store refused the request; check the endpoint and the credentials",
        ),
    };
    let code = code.map(|code| format!(" {code}")).unwrap_or_default();
    io::Error::new(kind, format!("{message} (HTTP {status}{code})"))
}

/// Returns the contents of all XML elements with this name.
pub(super) fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let open = format!("<{name}>");
    let close = format!("</{name}>");
    let mut rest = xml;
    std::iter::from_fn(move || {
        let (content, after) = rest.split_once(&open)?.1.split_once(&close)?;
        rest = after;
        Some(content)
    })
}

fn without_queries(text: &str) -> String {
    let words = text.split(' ').filter_map(|word| word.split('?').next());
    words.collect::<Vec<_>>().join(" ")
}
