//! Chooses a tool's password from its flags and environment.

use std::env;
use std::path::Path;
use std::sync::OnceLock;

use consort_resp::Printable;
use consort_tls::secret_file;

use crate::connection::Login;

/// The passwords to try, in order; a single empty one if there is none. A file is read for each connection,
/// so that a long-running tool follows a rotation.
pub fn candidates(login: &Login) -> Result<Vec<String>, String> {
    let password = login.password.as_deref().unwrap_or_default();
    let Some(file) = login.password_file.as_ref().filter(|file| !file.is_empty()) else {
        return Ok(vec![password.into()]);
    };
    match flags(login) {
        (true, false) => Ok(vec![password.into()]),
        (false, true) => read(file.as_ref()),
        _ if password.is_empty() => read(file.as_ref()),
        (true, true) => Err("--password and --password-file are both given; give only one".into()),
        (false, false) => Err("CONSORT_PASSWORD and CONSORT_PASSWORD_FILE are both set; set only one".into()),
    }
}

/// Whether the password and the password file come from flags, as opposed to the environment.
pub fn flags(login: &Login) -> (bool, bool) {
    (
        login.password.is_some() && env::var("CONSORT_PASSWORD").ok() != login.password,
        login.password_file.is_some() && env::var_os("CONSORT_PASSWORD_FILE") != login.password_file,
    )
}

fn read(path: &Path) -> Result<Vec<String>, String> {
    /// A pipe, as from `<(command)`, can be read only once.
    static PIPED: OnceLock<Result<Vec<String>, secret_file::Error>> = OnceLock::new();
    let passwords = match path.metadata() {
        Ok(found) if !found.is_file() => PIPED.get_or_init(|| secret_file::read(path)).clone(),
        _ => secret_file::read(path),
    };
    passwords.map_err(|reason| format!("the password file {} {reason}", Printable(&path.to_string_lossy())))
}
