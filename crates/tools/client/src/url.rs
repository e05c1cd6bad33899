//! A node's client address as people give it to a tool: `host:port`, or the URL that their programs use.

use std::fmt;

use consort_parse::Address;
use consort_parse::url::{percent_decode, scheme_has_tls};

use crate::connection::Login;
use crate::{password, terminal};

const ACCEPTED: &str = "accepted: host:port or redis[s]://[user:password@]host[:port][/0]";
const DEFAULT_PORT: u16 = 6379;

/// It never quotes the text, which may hold a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidUrl {
    Syntax,
    Address(consort_parse::Invalid),
    Options,
    Escape,
}

impl fmt::Display for InvalidUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax => f.write_str(ACCEPTED),
            Self::Address(reason) => write!(f, "{ACCEPTED} ({reason})"),
            Self::Options => {
                write!(f, "{ACCEPTED} (replace the options after '?' by flags, such as --cacert)")
            }
            Self::Escape => f.write_str("in the URL's user and password, write '%' as %25"),
        }
    }
}

impl std::error::Error for InvalidUrl {}

impl From<InvalidUrl> for String {
    fn from(error: InvalidUrl) -> String {
        error.to_string()
    }
}

/// Returns `host:port`, and adds a URL's credentials and TLS to `login`.
pub fn apply(text: &str, login: &mut Login) -> Result<String, InvalidUrl> {
    let (address, database) = parse(text, login)?;
    if database != 0 {
        terminal::error(format_args!(
            "warning: /{database} in the address is ignored; this command selects no database"
        ));
    }
    Ok(address)
}

/// Validates an argument for a later [`apply`].
pub fn checked(text: &str) -> Result<String, InvalidUrl> {
    parse(text, &mut Login::default()).map(|_| text.into())
}

/// Also returns the database.
fn parse(text: &str, login: &mut Login) -> Result<(String, u32), InvalidUrl> {
    let dial =
        |text: &str| Address::to_dial(text).map(|address| address.to_string()).map_err(InvalidUrl::Address);
    let text = text.trim().trim_matches(['"', '\'']).trim_end_matches('/');
    let Some((scheme, rest)) = text.split_once("://") else { return Ok((dial(text)?, 0)) };
    login.tls.tls |= scheme_has_tls(scheme).ok_or(InvalidUrl::Syntax)?;
    let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    // Each client library has its own options, and ignoring `ssl=true` would expose the password.
    if !query.split('&').all(|option| option.is_empty() || option.starts_with("protocol=")) {
        return Err(InvalidUrl::Options);
    }
    let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
    let has_port =
        host.contains(':') && !host.ends_with(']') || host.bytes().all(|byte| byte.is_ascii_digit());
    let address = if has_port { dial(host) } else { dial(&format!("{host}:{DEFAULT_PORT}")) }?;
    let database = if database.is_empty() { 0 } else { database.parse().map_err(|_| InvalidUrl::Syntax)? };
    // As in `redis-cli`, a single word is the password.
    let (user, secret) = credentials.split_once(':').unwrap_or(("", credentials));
    let decoded = percent_decode(user).zip(percent_decode(secret));
    let (user, secret) = decoded.ok_or(InvalidUrl::Escape)?;
    // Flags override the URL, which overrides the environment.
    let is_same_user = user.is_empty() || *login.user.get_or_insert_with(|| user.clone()) == user;
    if is_same_user && !secret.is_empty() && password::flags(login) == (false, false) {
        (login.password, login.password_file) = (Some(secret), None);
    }
    Ok((address, database))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(text: &str, mut login: Login) -> Result<String, InvalidUrl> {
        let address = apply(text, &mut login)?;
        let parts = [Some(address), login.user, login.password, login.tls.tls.then(|| "tls".into())];
        Ok(parts.into_iter().flatten().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn addresses_are_completed() {
        for text in
            ["127.0.0.1:7002", ":7002", "7002", "redis://127.0.0.1:7002/", " \"REDIS://127.0.0.1:7002/0\"\n"]
        {
            assert_eq!(applied(text, Login::default()).as_deref(), Ok("127.0.0.1:7002"), "{text}");
        }
        for (text, expected) in [
            ("rediss://db", "db:6379 tls"),
            ("valkey://[::1]/?protocol=resp3", "[::1]:6379"),
            ("redis://:x@db:1", "db:1 x"),
            ("redis://x@db:1", "db:1 x"),
            ("valkeys://ann:a%25/@?:b@db:1/0", "db:1 ann a%/@?:b tls"),
        ] {
            assert_eq!(applied(text, Login::default()).as_deref(), Ok(expected));
        }
        for text in [
            "db",
            "redis://",
            "https://db:1",
            "redis://db/x",
            "redis://db?ssl=true",
            "redis://:5%@db",
            "x@db:1",
        ] {
            assert!(applied(text, Login::default()).is_err(), "{text}");
        }
    }

    #[test]
    fn flags_override_the_url() {
        let (url, flag) = ("redis://ann:x@db:1", Some("flag".to_owned()));
        assert_eq!(applied(url, Login { user: flag.clone(), ..Login::default() }).unwrap(), "db:1 flag");
        assert_eq!(applied(url, Login { password: flag, ..Login::default() }).unwrap(), "db:1 ann flag");
    }
}
