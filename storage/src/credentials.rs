//! The AWS credential chain: the environment, a web identity, a profile, the container's endpoint
//! and the instance metadata service, in this order.
//!
//! The chain is evaluated for each request, so a running job picks up a changed profile.
//! `object_store` implements the three sources on the network, and refreshes their credentials
//! before they expire.

mod profile;

use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, RetryConfig};
use tokio::sync::{Mutex, OnceCell};

use crate::variables::Variables;
pub(crate) use profile::Profile;

/// The time for which the output of a `credential_process` is reused.
const PROCESS_INTERVAL: Duration = Duration::from_secs(60);

const NO_CREDENTIALS: &str = "no AWS credentials were found; set AWS_ACCESS_KEY_ID and \
     AWS_SECRET_ACCESS_KEY, write ~/.aws/credentials, or give the machine a role";

/// A problem with the credentials that no server is needed to detect. The message has no secrets.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CredentialError(String);

type Result<T> = object_store::Result<T>;

fn error(message: impl Into<String>) -> object_store::Error {
    object_store::Error::Generic {
        store: "S3",
        source: Box::new(CredentialError(message.into())),
    }
}

/// The credential chain of one process.
#[derive(Debug)]
pub(crate) struct Chain {
    variables: Variables,
    region: String,
    from_network: OnceCell<AwsCredentialProvider>,
    from_process: Mutex<Option<(Instant, Arc<AwsCredential>)>>,
}

#[async_trait::async_trait]
impl CredentialProvider for Chain {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>> {
        let get = |name: &str| self.variables.get(name);
        let is_set = |name: &str| get(name).is_some();
        if let Some(keys) = keys("the environment", |key| get(&key.to_uppercase()))? {
            return Ok(keys);
        }
        if is_set("AWS_WEB_IDENTITY_TOKEN_FILE") && is_set("AWS_ROLE_ARN") {
            return self.ask_network().await;
        }
        if let Some(keys) = self.ask_profile().await? {
            return Ok(keys);
        }
        if is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            || is_set("AWS_CONTAINER_CREDENTIALS_FULL_URI")
                && is_set("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
        {
            return self.ask_network().await;
        }
        if get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            return Err(error(NO_CREDENTIALS));
        }
        self.ask_network().await.map_err(|_| error(NO_CREDENTIALS))
    }
}

impl Chain {
    pub(crate) fn new(variables: Variables, region: String) -> Self {
        Self {
            variables,
            region,
            from_network: OnceCell::new(),
            from_process: Mutex::new(None),
        }
    }

    async fn ask_profile(&self) -> Result<Option<Arc<AwsCredential>>> {
        let profile = Profile::read(&self.variables);
        let source = format!("the AWS profile {:?}", profile.name);
        if profile.is_empty() && self.variables.get("AWS_PROFILE").is_some() {
            return Err(error(format!(
                "{source} is in neither ~/.aws/credentials nor ~/.aws/config; correct AWS_PROFILE"
            )));
        }
        let mut unsupported = ["role_arn", "sso_session", "sso_start_url"].into_iter();
        if let Some(key) = unsupported.find(|key| profile.get(key).is_some()) {
            return Err(error(format!(
                "{source} has {key}, which is not supported; use another profile with \
                 `credential_process = aws configure export-credentials --profile {}`",
                profile.name
            )));
        }
        let keys = keys(&source, |key| profile.get(key))?;
        match (keys, profile.get("credential_process")) {
            (None, Some(command)) => self.ask_process(command, &source).await.map(Some),
            (keys, _) => Ok(keys),
        }
    }

    async fn ask_process(&self, command: &str, profile: &str) -> Result<Arc<AwsCredential>> {
        let mut cached = self.from_process.lock().await;
        if let Some((time, keys)) = &*cached
            && time.elapsed() < PROCESS_INTERVAL
        {
            return Ok(Arc::clone(keys));
        }
        let source = format!("the credential_process of {profile}");
        let failed = |problem: String| error(format!("{source} {problem}; run it to see why"));
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell.args(["-c", command]);
        let output = shell.stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.map_err(|error| failed(format!("did not start ({error})")))?;
        if !output.status.success() {
            return Err(failed(format!("failed ({})", output.status)));
        }
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let field = |key: &str| match key {
            KEY_ID => json["AccessKeyId"].as_str(),
            SECRET_KEY => json["SecretAccessKey"].as_str(),
            _ => json["SessionToken"].as_str(),
        };
        let keys = keys(&source, field)?.ok_or_else(|| failed("printed no keys".to_owned()))?;
        *cached = Some((Instant::now(), Arc::clone(&keys)));
        Ok(keys)
    }

    /// Asks the source that `object_store` selects from the variables.
    async fn ask_network(&self) -> Result<Arc<AwsCredential>> {
        let provider = self.from_network.get_or_try_init(|| async {
            let config = self.variables.config("AWS_").into_iter();
            let mut builder = config.fold(AmazonS3Builder::new(), |builder, (key, value)| {
                builder.with_config(key, value)
            });
            if let Some(endpoint) = self.variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
                builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
            }
            // Outside a cloud, each attempt to reach the metadata service takes a second.
            let retry = RetryConfig {
                max_retries: 2,
                ..RetryConfig::default()
            };
            let builder = builder.with_region(&self.region).with_retry(retry);
            let store = builder.with_bucket_name("unused").build();
            store.map(|store| Arc::clone(store.credentials()))
        });
        provider.await?.get_credential().await
    }
}

const KEY_ID: &str = "aws_access_key_id";
const SECRET_KEY: &str = "aws_secret_access_key";

/// Returns the keys that `get` holds under their names in a profile, or `None` if it has neither.
fn keys<'a>(
    source: &str,
    get: impl Fn(&str) -> Option<&'a str>,
) -> Result<Option<Arc<AwsCredential>>> {
    let (key_id, secret_key) = match (get(KEY_ID), get(SECRET_KEY)) {
        (Some(key_id), Some(secret_key)) => (key_id, secret_key),
        (None, None) => return Ok(None),
        _ => {
            return Err(error(format!(
                "{source} has only one of the access key id and the secret access key; set both"
            )));
        }
    };
    let token = get("aws_session_token");
    // These go into HTTP headers.
    let mut sent = key_id.bytes().chain(token.unwrap_or_default().bytes());
    if !sent.all(|byte| byte.is_ascii_graphic()) {
        return Err(error(format!(
            "the access key id or session token in {source} has a space or an invalid character; \
             copy it again"
        )));
    }
    Ok(Some(Arc::new(AwsCredential {
        key_id: key_id.to_owned(),
        secret_key: secret_key.to_owned(),
        token: token.map(str::to_owned),
    })))
}
