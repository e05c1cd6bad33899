//! The admin port's password, sent by Basic authentication with any user name or as a bearer token.

use std::net::SocketAddr;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use consort_state::Context;

const CHALLENGE: &str = "Basic realm=\"Consort\", charset=\"UTF-8\"";
const REFUSAL: &str = "this port requires admin_password, by Basic authentication or as a bearer token\n";
const PROTECTED: &str = "protected mode: this port has no password, so it serves only loopback addresses. Set \
    admin_password_file, or restart with the setting protected_mode as no to serve anyone\n";

/// Health probes stay open, because load balancers and Kubernetes cannot read a password from a secret.
pub async fn require(
    State(context): State<Context>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let password = &context.config.admin_password;
    let given = request.headers().get(header::AUTHORIZATION).and_then(|value| password_in(value.as_bytes()));
    let is_open = !password.is_set() && !context.config.is_protected_from(peer.ip());
    let is_probe = request.uri().path().starts_with("/health/");
    if is_open || is_probe || given.as_ref().is_some_and(|given| password.matches(given)) {
        return next.run(request).await;
    }
    if !password.is_set() {
        return (StatusCode::FORBIDDEN, PROTECTED).into_response();
    }
    // A browser first asks without a password.
    if given.is_some() {
        tokio::time::sleep(context.on_failed_login("the admin port", peer, b"")).await;
    }
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, CHALLENGE)], REFUSAL).into_response()
}

fn password_in(authorization: &[u8]) -> Option<Vec<u8>> {
    let (scheme, rest) = authorization.split_at(authorization.iter().position(|byte| *byte == b' ')?);
    match &scheme.to_ascii_lowercase()[..] {
        b"bearer" => Some(rest.trim_ascii().to_vec()),
        b"basic" => {
            let login = STANDARD.decode(rest.trim_ascii()).ok()?;
            login.splitn(2, |byte| *byte == b':').nth(1).map(<[u8]>::to_vec)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_basic_and_bearer_credentials() {
        for login in ["admin:ä:b", ":ä:b"] {
            let header = format!("basic {}", STANDARD.encode(login));
            assert_eq!(password_in(header.as_bytes()), Some("ä:b".into()));
        }
        assert_eq!(password_in("Bearer  ä:b".as_bytes()), Some("ä:b".into()));
        for header in ["", "Basic", "Basic !", "Basic YQ==", "Digest a"] {
            assert_eq!(password_in(header.as_bytes()), None, "{header}");
        }
    }
}
