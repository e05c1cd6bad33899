//! Follows the secret and TLS files, and logs each new [warning](status::warnings).

use std::sync::Arc;
use std::time::Duration;

use consort_config::Config;
use consort_state::diagnostics::status;
use consort_state::users::security;
use consort_state::{Context, Shared};

/// The files are polled by path, because Kubernetes replaces a link to their folder and not the files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the files now. Returns the problems, which include a changed setting in `config`: the operator must
/// not believe that an old secret is gone.
pub fn reload(context: &Context, config: &Config) -> Vec<String> {
    let settings = context.config.secrets().into_iter().zip(config.secrets());
    let changed = settings.filter(|(running, wanted)| running != wanted).map(|((name, _), _)| {
        format!("a change of the settings {name} and {name}_file takes effect only after a restart")
    });
    let tls = (context.config.tls != config.tls)
        .then(|| "a change of the settings under [tls] takes effect only after a restart".into());
    changed.chain(tls).chain(security::reload(context)).collect()
}

pub async fn watch(node: &Arc<Shared>) {
    let (context, mut logged) = (&node.context, Vec::new());
    loop {
        let shared = node.clone();
        // The errors are among the warnings.
        let _ = tokio::task::spawn_blocking(move || security::reload(&shared.context)).await;
        // A restarted node may yet learn that another member's password protects it.
        let is_open = context.users.is_open() && (context.users.is_known() || node.is_founding());
        let warnings = status::warnings(context, is_open);
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use consort_config::{Secret, Sources, load};
    use consort_state::testing::founder;
    use consort_testing::Folder;

    use super::*;
    use crate::node::Node;

    #[test]
    fn reload_applies_the_files_and_reports_settings_that_need_a_restart() {
        let folder = Folder::default();
        let path = folder.path().join("password");
        std::fs::write(&path, "old").unwrap();
        let flags = [("password_file", &*path), ("data", folder.path())];
        let flags = flags.map(|(name, path)| (name.to_string(), path.display().to_string()));
        let config = load(Sources { flags: &flags, ..Sources::default() }).unwrap().config;
        let node = Node(Arc::new(founder(config.clone())));
        let accepts =
            |password: &str| node.0.context.users.authenticate(b"default", password.as_bytes()).is_some();

        std::fs::write(&path, "new").unwrap();
        let failure =
            node.reload(&Config { peer_secret: Secret::new(Some("s")), ..config.clone() }).unwrap_err();
        assert!(failure.0.contains("peer_secret_file takes effect only after a restart"), "{failure}");
        assert!(accepts("new") && !accepts("old"));
        assert_eq!(node.reload(&config), Ok(()));
        std::fs::remove_file(&path).unwrap();
        assert!(node.reload(&config).unwrap_err().0.contains("cannot be read"));
        assert!(accepts("new") && !accepts(""));
    }
}
