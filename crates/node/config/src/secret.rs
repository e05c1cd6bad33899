//! Secrets, each given either in the configuration or in a file that may change while the node runs.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consort_process::sync::RwLock;
use consort_resp::Printable;
use consort_tls::secret_file;
use sha2::{Digest, Sha256};

use super::Config;
use crate::{ConfigError, token};

/// Clones share the file's contents, so all see a reload.
#[derive(Clone, Default)]
pub struct Secret {
    pub(super) text: Option<String>,
    pub(super) file: Option<PathBuf>,
    /// In place of `file`, one whose lines are [tokens](crate::token).
    pub(super) token_file: Option<PathBuf>,
    /// The last usable contents of `file`.
    lines: Arc<RwLock<Vec<String>>>,
}

impl Secret {
    pub fn new(text: Option<&str>) -> Secret {
        Secret { text: text.map(str::to_owned), ..Secret::default() }
    }

    pub fn is_set(&self) -> bool {
        self.text.is_some() || self.file().is_some()
    }

    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref().or(self.token_file.as_deref())
    }

    pub fn is_token(&self) -> bool {
        self.token_file.is_some()
    }

    /// The current secret first, then the other one of a rotation. Empty if there is no secret.
    pub fn accepted(&self) -> Vec<String> {
        self.text.clone().map_or_else(|| self.lines.read().clone(), |text| vec![text])
    }

    pub fn current(&self) -> Option<String> {
        self.accepted().into_iter().next()
    }

    /// Compares hashes, so that the time taken reveals nothing about the secret.
    pub fn matches(&self, given: &[u8]) -> bool {
        let given = Sha256::digest(given);
        self.accepted().iter().any(|secret| Sha256::digest(secret) == given)
    }

    /// Reads the file, and returns whether the secrets changed. After an error they are unchanged. `name` is
    /// the setting without `_file`.
    pub fn reload(&self, name: &str) -> Result<bool, ConfigError> {
        let Some(path) = self.file() else { return Ok(false) };
        let lines = match path.metadata() {
            // A pipe can be read only once, and opening it again could wait forever.
            Ok(found) if !found.is_file() => Err("is not a regular file".into()),
            _ => secret_file::read(path).map_err(|error| error.to_string()),
        };
        let secret = |line: String| match self.is_token() {
            true => token::split(&line).map(|(secret, _)| secret.to_owned()).ok_or(token::MALFORMED.into()),
            false => Ok(line),
        };
        let lines: Result<Vec<String>, String> =
            lines.and_then(|lines| lines.into_iter().map(secret).collect());
        let lines =
            lines.map_err(|reason| format!("{name}_file {} {reason}", Printable(&path.to_string_lossy())))?;
        let mut known = self.lines.write();
        Ok(std::mem::replace(&mut *known, lines) != *known)
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Secret) -> bool {
        (&self.text, &self.file, &self.token_file) == (&other.text, &other.file, &other.token_file)
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Config {
    /// Every secret, with the name of its setting.
    pub fn secrets(&self) -> [(&'static str, &Secret); 4] {
        [
            ("password", &self.password),
            (if self.peer_secret.is_token() { "token" } else { "peer_secret" }, &self.peer_secret),
            ("admin_password", &self.admin_password),
            ("sentinel.password", &self.sentinel.password),
        ]
    }
}

/// Reads the files for the first time.
pub(super) fn read_files(config: &Config, problems: &mut Vec<String>) {
    for (name, secret) in config.secrets() {
        if secret.text.is_some() && secret.file.is_some() {
            problems.push(format!(
                "{name} and {name}_file are both set; set only one of them, also in the environment"
            ));
        } else if let Err(problem) = secret.reload(name) {
            problems.extend(problem.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use consort_testing::Folder;

    use crate::{Config, Sources, load};

    fn load_from(variables: &[(&str, &str)]) -> Result<Config, String> {
        let environment: Vec<_> =
            variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let loaded = load(Sources { environment: &environment, ..Sources::default() });
        loaded.map(|loaded| loaded.config).map_err(|error| error.to_string())
    }

    #[test]
    fn unusable_file_prevents_the_start_but_keeps_the_secret_of_a_running_node() {
        let folder = Folder::default();
        let path = folder.path().join("secret");
        let file = ("CONSORT_PEER_SECRET_FILE", path.to_str().unwrap());
        let missing = load_from(&[file]).unwrap_err();
        assert!(missing.starts_with(&format!("peer_secret_file {} cannot be read", file.1)), "{missing}");
        fs::write(&path, "hunter2\n").unwrap();
        assert!(load_from(&[file, ("CONSORT_PEER_SECRET", "b")]).unwrap_err().contains("are both set"));

        let config = load_from(&[file]).unwrap();
        let printed = config.to_toml(false, true);
        assert!(!format!("{config:?}{printed}").contains("hunter2"));
        let again = load(Sources { file: Some(("printed", &printed)), ..Sources::default() });
        assert_eq!(again.unwrap().config, config);

        let secret = config.peer_secret.clone();
        assert_eq!(secret.reload("s"), Ok(false));
        fs::write(&path, "").unwrap();
        assert!(secret.reload("s").unwrap_err().to_string().ends_with("is empty"));
        assert!(secret.matches(b"hunter2") && !secret.matches(b""));
        fs::write(&path, "new\nhunter2").unwrap();
        assert_eq!(secret.reload("s"), Ok(true));
        assert_eq!(config.peer_secret.accepted(), ["new", "hunter2"]);
    }
}
