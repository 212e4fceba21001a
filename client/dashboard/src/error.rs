//! Error responses, which all have the form `{"error": MESSAGE}`.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use muster_client::{Code, Error};

/// The maximum length of the message in an error response.
const MAX_REASON_BYTES: usize = 4096;

/// An error response: the status code and the message.
#[derive(Debug)]
pub(crate) struct ApiError(pub(crate) StatusCode, pub(crate) String);

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::Refused { code, .. } => match code {
                Code::NotFound => StatusCode::NOT_FOUND,
                Code::Unauthenticated => StatusCode::UNAUTHORIZED,
                Code::PermissionDenied => StatusCode::FORBIDDEN,
                _ => StatusCode::BAD_REQUEST,
            },
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(serde_json::json!({ "error": self.1 }))).into_response()
    }
}

pub(crate) fn bad_request(message: &str) -> ApiError {
    ApiError(StatusCode::BAD_REQUEST, message.to_owned())
}

/// Converts an error response from the router or an extractor to the JSON format that handlers use.
pub(crate) async fn to_api_error(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/json"))
    {
        return response;
    }
    let status = match response.status() {
        status @ (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) => status,
        // Malformed and invalid requests share one status; the message distinguishes them.
        _ => StatusCode::BAD_REQUEST,
    };
    let body = axum::body::to_bytes(response.into_body(), MAX_REASON_BYTES).await;
    let mut reason = String::from_utf8_lossy(&body.unwrap_or_default()).into_owned();
    if reason.is_empty() {
        reason = "no such endpoint: see /api/openapi.json for the available ones".to_owned();
    }
    ApiError(status, reason).into_response()
}
