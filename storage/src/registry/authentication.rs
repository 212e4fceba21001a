//! The credentials for a registry, from the same places as Apptainer's, and the token protocol.

use std::path::Path;

use reqwest::header::AUTHORIZATION;
use reqwest::{RequestBuilder, Url};
use serde::Deserialize;

use super::reference::DOCKER_HUB;
use crate::variables::Variables;

/// The variable with the user name for a private registry.
pub(super) const USERNAME_ENV_VAR: &str = "APPTAINER_DOCKER_USERNAME";
/// The variable with the password or access token for a private registry.
pub(super) const PASSWORD_ENV_VAR: &str = "APPTAINER_DOCKER_PASSWORD";

/// The files that `apptainer registry login` and `docker login` write in the home directory.
const LOGIN_FILES: [&str; 2] = [".apptainer/docker-config.json", ".docker/config.json"];
const DOCKER_HUB_LOGIN_KEY: &str = "https://index.docker.io/v1/";

#[derive(Clone)]
pub(super) enum Credentials {
    None,
    Password {
        user: String,
        password: String,
    },
    /// The value of an `Authorization` header.
    Header(String),
}

impl Credentials {
    pub(super) fn find(registry: &str, variables: &Variables) -> Self {
        if let Some(user) = variables.get(USERNAME_ENV_VAR)
            && let Some(password) = variables.get(PASSWORD_ENV_VAR)
        {
            return Self::Password {
                user: user.to_owned(),
                password: password.to_owned(),
            };
        }
        let key = match registry {
            DOCKER_HUB => DOCKER_HUB_LOGIN_KEY,
            other => other,
        };
        let read = |file: &str| {
            let bytes = std::fs::read(Path::new(variables.get("HOME")?).join(file)).ok()?;
            let logins: serde_json::Value = serde_json::from_slice(&bytes).ok()?;
            let encoded = logins["auths"][key]["auth"].as_str()?;
            Some(Self::Header(format!("Basic {encoded}")))
        };
        LOGIN_FILES.into_iter().find_map(read).unwrap_or(Self::None)
    }

    pub(super) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::None => request,
            Self::Password { user, password } => request.basic_auth(user, Some(password)),
            Self::Header(value) => request.header(AUTHORIZATION, value),
        }
    }
}

/// The reply of a token service, which may have either field or both.
#[derive(Deserialize)]
pub(super) struct TokenReply {
    token: Option<String>,
    access_token: Option<String>,
}

impl From<TokenReply> for Credentials {
    fn from(reply: TokenReply) -> Self {
        let token = reply.token.or(reply.access_token);
        token.map_or(Self::None, |token| Self::Header(format!("Bearer {token}")))
    }
}

/// Returns the URL that issues a token to pull `repository`, if `challenge` asks for one.
pub(super) fn token_url(challenge: &str, repository: &str) -> Option<Url> {
    let (scheme, parameters) = challenge.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let parameter = |name: &str| {
        let mut pairs = parameters.split(',').filter_map(|it| it.split_once('='));
        let (_, value) = pairs.find(|(key, _)| key.trim() == name)?;
        Some(value.trim_matches('"'))
    };
    let mut url = Url::parse(parameter("realm")?).ok()?;
    if let Some(service) = parameter("service") {
        url.query_pairs_mut().append_pair("service", service);
    }
    let scope = format!("repository:{repository}:pull");
    url.query_pairs_mut().append_pair("scope", &scope);
    Some(url)
}
