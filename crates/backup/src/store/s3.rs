//! A store in an S3 bucket, configured by the standard `AWS_*` variables.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_resp::redact;
use futures_util::{StreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path;
use object_store::{ClientOptions, Error, ObjectStore, ObjectStoreExt, RetryConfig};

use super::{Access, Listing, Object, too_large};

/// Larger objects are uploaded in parts of at least this size.
const PART_BYTES: usize = 8 << 20;
const MAX_PARTS: usize = 10_000;
/// A part must be transferred in this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The pauses between these retries add up to a few seconds.
const RETRIES: usize = 7;
const CREDENTIALS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
/// S3 quotes the request's headers in some errors.
const SECRETS: [&str; 3] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_SSE_CUSTOMER_KEY_BASE64"];

struct Bucket {
    name: String,
    client: Box<dyn ObjectStore>,
    secrets: Vec<String>,
}

/// A prefix in a bucket, or the key of one object.
#[derive(Clone)]
pub struct Prefix {
    bucket: Arc<Bucket>,
    path: Path,
}

impl Prefix {
    /// `location` is the URL without `s3://`.
    pub fn open(
        location: &str,
        variables: &BTreeMap<String, String>,
        access: Access,
    ) -> Result<Prefix, String> {
        let (name, path) = location.split_once('/').unwrap_or((location, ""));
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_valid) {
            return Err(format!("s3://{} is not of the form s3://BUCKET/PREFIX", redact::value(location)));
        }
        let path = Path::parse(path).map_err(|error| format!("s3://{location} is not valid: {error}"))?;
        let variable = |name: &str| variables.get(name).filter(|value| !value.is_empty());
        // Without keys, the client would ask the cloud's metadata address for credentials.
        if let Some(missing) = CREDENTIALS.into_iter().find(|name| variable(name).is_none())
            && !access.instance_credentials
        {
            return Err(format!(
                "s3://{location} needs credentials, but {missing} is not set. Set AWS_ACCESS_KEY_ID and \
                 AWS_SECRET_ACCESS_KEY, or use the machine's role with --instance-credentials (for BGSAVE, \
                 the setting backup.instance_credentials)"
            ));
        }
        let mut builder = AmazonS3Builder::new()
            .with_client_options(ClientOptions::new().with_timeout(REQUEST_TIMEOUT))
            .with_retry(RetryConfig { max_retries: RETRIES, ..RetryConfig::default() });
        for (name, value) in variables.iter().filter(|(name, _)| name.starts_with("AWS_")) {
            let Some(key) = variable(name).and(name.to_ascii_lowercase().parse().ok()) else { continue };
            check_variable(name, value)?;
            builder = builder.with_config(key, value);
            if name.contains("ENDPOINT") && value.starts_with("http://") {
                builder = builder.with_allow_http(true);
            }
        }
        // This fails only if a provider is already installed.
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds with gcc alone")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = builder.with_bucket_name(name).build();
        let client = Box::new(client.map_err(|error| format!("cannot use s3://{location}: {error}"))?);
        let secrets = SECRETS.into_iter().filter_map(variable).cloned().collect();
        Ok(Prefix { bucket: Arc::new(Bucket { name: name.into(), client, secrets }), path })
    }

    pub fn child(&self, name: &str) -> Prefix {
        Prefix { bucket: self.bucket.clone(), path: self.path.clone().join(name) }
    }

    pub async fn put(&self, content: Bytes) -> Result<(), String> {
        let client = &self.bucket.client;
        if content.len() <= PART_BYTES {
            return client
                .put(&self.path, content.into())
                .await
                .map(drop)
                .map_err(|error| self.explain(error));
        }
        let mut upload = client.put_multipart(&self.path).await.map_err(|error| self.explain(error))?;
        for part in content.chunks(PART_BYTES.max(content.len().div_ceil(MAX_PARTS))) {
            if let Err(error) = upload.put_part(content.slice_ref(part).into()).await {
                let _ = upload.abort().await;
                return Err(self.explain(error));
            }
        }
        upload.complete().await.map(drop).map_err(|error| self.explain(error))
    }

    pub async fn get(&self, max_bytes: u64) -> Result<Option<Bytes>, String> {
        match self.bucket.client.get(&self.path).await {
            Ok(found) if found.meta.size > max_bytes => Err(too_large(found.meta.size, max_bytes)),
            Ok(found) => found.bytes().await.map(Some).map_err(|error| self.explain(error)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.explain(error)),
        }
    }

    pub async fn exists(&self) -> Result<bool, String> {
        match self.bucket.client.head(&self.path).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.explain(error)),
        }
    }

    pub async fn list(&self) -> Result<Listing, String> {
        let found = self.bucket.client.list_with_delimiter(Some(&self.path)).await;
        let found = found.map_err(|error| self.explain(error))?;
        let objects = found.objects.iter().filter_map(|object| {
            let modified_ms = object.last_modified.timestamp_millis().max(0) as u64;
            Some(Object { name: object.location.filename()?.into(), bytes: object.size, modified_ms })
        });
        let folders = found.common_prefixes.iter().filter_map(|prefix| Some(prefix.filename()?.into()));
        Ok(Listing { folders: folders.collect(), objects: objects.collect() })
    }

    pub async fn delete(&self, names: &[String]) -> Result<(), String> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.child(name).path)).collect();
        let mut results = self.bucket.client.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(self.explain(error)),
            }
        }
        Ok(())
    }

    /// The error with its root cause, such as a refused connection, and without secrets.
    fn explain(&self, error: Error) -> String {
        let mut text = error.to_string();
        let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
        if let Some(cause) = causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause)) {
            text = format!("{text}: {cause}");
        }
        self.bucket.secrets.iter().fold(text, |text, secret| text.replace(secret, redact::HIDDEN))
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket.name, self.path)
    }
}

/// The client panics on values that cannot go into a URL or a header.
fn check_variable(name: &str, value: &str) -> Result<(), String> {
    let is_endpoint = |url: reqwest::Url| {
        matches!(url.scheme(), "http" | "https") && value.contains("://") && !value.contains(['@', '?', '#'])
    };
    let is_token = name.contains("ENDPOINT") || name.contains("REGION") || CREDENTIALS.contains(&name);
    if value.contains(char::is_control) || is_token && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        Err(format!("{name} contains a space, a line break or another character that it cannot have"))
    } else if name.contains("ENDPOINT") && !reqwest::Url::parse(value).is_ok_and(is_endpoint) {
        Err(format!("{name} must be a URL without credentials, such as https://s3.example.com:9000"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opening sends no request.
    fn open(location: &str, changes: &[(&str, &str)]) -> Result<Prefix, String> {
        let defaults =
            [(CREDENTIALS[0], "id"), (CREDENTIALS[1], "hush"), ("AWS_ENDPOINT_URL", "http://127.0.0.1:1")];
        let variables =
            defaults.iter().chain(changes).map(|(name, value)| (name.to_string(), value.to_string()));
        Prefix::open(location, &variables.collect(), Access::default())
    }

    #[test]
    fn bad_locations_and_variables_are_refused_without_showing_secrets() {
        assert_eq!(open("bucket/a/b/", &[]).unwrap().child("c").to_string(), "s3://bucket/a/b/c");
        for (location, changes, expected) in [
            ("b", &[(CREDENTIALS[0], "")][..], "AWS_ACCESS_KEY_ID is not set"),
            ("b", &[(CREDENTIALS[1], "")], "AWS_SECRET_ACCESS_KEY is not set"),
            ("b", &[(CREDENTIALS[1], "hush\n")], "AWS_SECRET_ACCESS_KEY contains"),
            ("b", &[("AWS_ENDPOINT_URL", "localhost:1")], "must be a URL"),
            ("b", &[("AWS_ENDPOINT_URL", "http://id:hush@127.0.0.1:1")], "must be a URL"),
            ("id:hush@b/a", &[], "not of the form"),
            ("", &[], "not of the form"),
            ("b/../c", &[], "is not valid"),
        ] {
            let error = open(location, changes).err().unwrap();
            assert!(error.contains(expected) && !error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn errors_hide_secrets_that_the_server_quotes() {
        let prefix = open("b", &[("AWS_SESSION_TOKEN", "t0ken")]).unwrap();
        let error = Error::Generic { store: "S3", source: "x-amz-security-token:t0ken".into() };
        assert!(prefix.explain(error).ends_with("x-amz-security-token:(not shown)"));
    }
}
