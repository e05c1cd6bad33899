//! Connections to all members, for the commands that ask each of them.

use std::collections::BTreeMap;

use consort_client::connection::{Connection, Login, OpenError};
use consort_client::status::Status;
use consort_resp::Value;
use futures_util::future::join_all;

use super::REQUEST_TIMEOUT;

/// By node name.
pub struct Members(BTreeMap<String, Result<Connection, OpenError>>);

impl Members {
    /// `first` is the connection on which `seed` arrived.
    pub async fn connect(seed: &Status, first: Connection, login: &Login) -> Members {
        let others = seed.nodes.iter().filter(|node| node.id != seed.id).map(|node| async {
            let connection = Connection::open(&node.client, login, REQUEST_TIMEOUT).await;
            (node.name.clone(), connection)
        });
        Members(join_all(others).await.into_iter().chain([(seed.node.clone(), Ok(first))]).collect())
    }

    /// The connection to a node that has answered every request so far.
    pub fn into_any(self) -> Option<Connection> {
        self.0.into_values().find_map(Result::ok)
    }

    /// The nodes that accept connections, but do not answer in time.
    pub fn silent(&self) -> Vec<&str> {
        let silent = self.0.iter().filter(|(_, link)| matches!(link, Err(OpenError::Silent(_))));
        silent.map(|(name, _)| &**name).collect()
    }

    /// Asks all at once. A node that does not answer is not asked again.
    pub async fn ask<T>(
        &mut self,
        command: &[&str],
        parse: impl Fn(&Value) -> Option<T>,
    ) -> BTreeMap<String, Result<T, String>> {
        let (parse, words) = (&parse, &command[..2].join(" "));
        let asked = self.0.iter_mut().map(|(name, link)| async move {
            let reply = match link {
                Ok(connection) => connection.request(command, REQUEST_TIMEOUT).await.map_err(OpenError::from),
                Err(reason) => Err(reason.clone()),
            };
            let parsed = match reply {
                Ok(Value::Error(text)) => Err(format!("{words} failed: {text}")),
                Ok(reply) => parse(&reply).ok_or_else(|| format!("cannot parse the reply to {words}")),
                Err(reason) => {
                    *link = Err(reason.clone());
                    Err(reason.into())
                }
            };
            (name.clone(), parsed)
        });
        join_all(asked).await.into_iter().collect()
    }
}
