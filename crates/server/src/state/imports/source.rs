//! The address and credentials of an import's source.

/// A parsed `redis://[user[:password]@]host[:port][/database]`. The user and password are percent-encoded:
/// `%2F` is a slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    pub host: String,
    pub port: u16,
    credentials: Option<(String, String)>,
    pub database: u64,
}

impl Source {
    pub fn parse(text: &str) -> Result<Source, String> {
        let invalid = || "the source must be redis://[user:password@]host[:port][/database]".to_owned();
        let rest = text.strip_prefix("redis://").ok_or_else(invalid)?;
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = if database.is_empty() { 0 } else { database.parse().map_err(|_| invalid())? };
        let (credentials, address) = match authority.rsplit_once('@') {
            Some((credentials, address)) => {
                let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
                (Some((percent_decode(user)?, percent_decode(password)?)), address)
            }
            None => (None, authority),
        };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| invalid())?),
            None => (address, 6379),
        };
        if host.is_empty() {
            return Err(invalid());
        }
        Ok(Source { host: host.trim_matches(['[', ']']).to_owned(), port, credentials, database })
    }

    /// The URL without its credentials.
    pub fn redacted(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        format!("redis://{host}:{}/{}", self.port, self.database)
    }

    /// The `AUTH` command, if there are credentials.
    pub fn login(&self) -> Option<Vec<&str>> {
        let (user, password) = self.credentials.as_ref()?;
        Some(match (user.as_str(), password.as_str()) {
            (password, "") | ("", password) => vec!["AUTH", password],
            (user, password) => vec!["AUTH", user, password],
        })
    }
}

fn percent_decode(text: &str) -> Result<String, String> {
    let invalid = || "in the source's user and password, write '%' as %25 and '/' as %2F".to_owned();
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).ok_or_else(invalid)?;
        let is_byte = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        bytes.push(u8::from_str_radix(digits, 16).ok().filter(|_| is_byte).ok_or_else(invalid)?);
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8(bytes).map_err(|_| invalid())
}

/// Whether a login error is permanent, unlike "max number of clients reached" for example.
pub fn is_permanent_login_error(answer: &str) -> bool {
    // The errors of Redis 6.0 and later, then those of earlier versions.
    ["-WRONGPASS", "-NOPERM", "without any password configured", "invalid password", "no password is set"]
        .iter()
        .any(|text| answer.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_parsed_from_its_url() {
        let source = Source::parse("redis://host").unwrap();
        assert_eq!((source.host.as_str(), source.port, source.database), ("host", 6379, 0));
        assert_eq!(source.login(), None);
        let source = Source::parse("redis://u:p@w@[::1]:7000/3").unwrap();
        assert_eq!(source.login(), Some(vec!["AUTH", "u", "p@w"]));
        assert_eq!((source.host.as_str(), source.port, source.database), ("::1", 7000, 3));
        assert_eq!(source.redacted(), "redis://[::1]:7000/3");
        for invalid in ["host", "redis://", "redis://:1", "redis://h:x", "redis://h/x", "rediss://h"] {
            assert!(Source::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_password_may_have_any_character() {
        let source = Source::parse("redis://%C3%BC:a%2Fb%3a%25@host").unwrap();
        assert_eq!(source.login(), Some(vec!["AUTH", "ü", "a/b:%"]));
        assert_eq!(Source::parse("redis://:x%2F@host").unwrap().login(), Some(vec!["AUTH", "x/"]));
        for invalid in ["redis://:50%@host", "redis://:%2@host", "redis://:%+1@host", "redis://:%FF@host"] {
            assert!(Source::parse(invalid).unwrap_err().contains("%25"), "{invalid}");
        }
    }

    #[test]
    fn only_credential_errors_are_permanent() {
        for answer in [
            "-WRONGPASS invalid username-password pair or user is disabled.",
            "-NOPERM this user has no permissions to run the 'auth' command",
            "-ERR AUTH <password> called without any password configured for the default user. Are you sure?",
        ] {
            assert!(is_permanent_login_error(answer), "{answer}");
        }
        for answer in
            ["-ERR max number of clients reached", "-LOADING Redis is loading the dataset in memory"]
        {
            assert!(!is_permanent_login_error(answer), "{answer}");
        }
    }
}
