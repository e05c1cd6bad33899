//! Where an import takes its keys from, and how it logs in there.

/// What `redis://[user[:password]@]host[:port][/database]` says. User and password are written as in any address: `%2F` is a slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    pub(super) host: String,
    pub(super) port: u16,
    credentials: Option<(String, String)>,
    pub(super) database: u64,
}

impl Source {
    /// Reads such a text.
    ///
    /// # Errors
    /// It is not one.
    pub fn parse(text: &str) -> Result<Source, String> {
        let wrong = || "the source is redis://[user:password@]host[:port][/database]".to_owned();
        let rest = text.strip_prefix("redis://").ok_or_else(wrong)?;
        let (place, database) = rest.split_once('/').unwrap_or((rest, ""));
        let database = if database.is_empty() { 0 } else { database.parse().map_err(|_| wrong())? };
        let (credentials, address) = match place.rsplit_once('@') {
            Some((credentials, address)) => {
                let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
                (Some((decoded(user)?, decoded(password)?)), address)
            }
            None => (None, place),
        };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| wrong())?),
            None => (address, 6379),
        };
        if host.is_empty() {
            return Err(wrong());
        }
        Ok(Source { host: host.trim_matches(['[', ']']).to_owned(), port, credentials, database })
    }

    /// The same without its password.
    pub fn shown(&self) -> String {
        format!("redis://{}:{}/{}", self.host, self.port, self.database)
    }

    /// The command that logs in, if there is a password.
    pub(super) fn login(&self) -> Option<Vec<&str>> {
        let (user, password) = self.credentials.as_ref()?;
        Some(match (user.as_str(), password.as_str()) {
            (password, "") | ("", password) => vec!["AUTH", password],
            (user, password) => vec!["AUTH", user, password],
        })
    }
}

/// Undoes `%2F` and its like.
fn decoded(text: &str) -> Result<String, String> {
    let wrong = || "in the source's user and password a '%' is written as %25, a '/' as %2F".to_owned();
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).ok_or_else(wrong)?;
        let is_byte = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        bytes.push(u8::from_str_radix(digits, 16).ok().filter(|_| is_byte).ok_or_else(wrong)?);
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8(bytes).map_err(|_| wrong())
}

/// Does this answer to a login hold for the next try, too? Others, such as "max number of clients reached", pass.
pub(super) fn is_refused_for_good(answer: &str) -> bool {
    // Those of 6.0 and later, then those of before.
    ["-WRONGPASS", "-NOPERM", "without any password configured", "invalid password", "no password is set"]
        .iter()
        .any(|text| answer.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_read_from_its_address() {
        let source = Source::parse("redis://host").unwrap();
        assert_eq!((source.host.as_str(), source.port, source.database), ("host", 6379, 0));
        assert_eq!(source.login(), None);
        let source = Source::parse("redis://u:p@w@[::1]:7000/3").unwrap();
        assert_eq!(source.login(), Some(vec!["AUTH", "u", "p@w"]));
        assert_eq!((source.host.as_str(), source.port, source.database), ("::1", 7000, 3));
        assert_eq!(source.shown(), "redis://::1:7000/3");
        for wrong in ["host", "redis://", "redis://:1", "redis://h:x", "redis://h/x", "rediss://h"] {
            assert!(Source::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_password_may_have_any_character() {
        let source = Source::parse("redis://%C3%BC:a%2Fb%3a%25@host").unwrap();
        assert_eq!(source.login(), Some(vec!["AUTH", "ü", "a/b:%"]));
        assert_eq!(Source::parse("redis://:x%2F@host").unwrap().login(), Some(vec!["AUTH", "x/"]));
        for wrong in ["redis://:50%@host", "redis://:%2@host", "redis://:%+1@host", "redis://:%FF@host"] {
            assert!(Source::parse(wrong).unwrap_err().contains("%25"), "{wrong}");
        }
    }

    #[test]
    fn only_a_wrong_password_ends_an_import() {
        for answer in [
            "-WRONGPASS invalid username-password pair or user is disabled.",
            "-NOPERM this user has no permissions to run the 'auth' command",
            "-ERR AUTH <password> called without any password configured for the default user. Are you sure?",
        ] {
            assert!(is_refused_for_good(answer), "{answer}");
        }
        for answer in
            ["-ERR max number of clients reached", "-LOADING Redis is loading the dataset in memory"]
        {
            assert!(!is_refused_for_good(answer), "{answer}");
        }
    }
}
