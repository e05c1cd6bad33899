//! Maps a client's commands into its selected [database](consort_data::database).

use bytes::Bytes;
use consort_data::registry::Kind;
use consort_data::{Command, database};
use consort_replication::model::version::Version;
use consort_resp::Value;

use super::Dispatch;

impl Dispatch {
    /// The database of the next command, which an earlier command of its transaction may select.
    pub(super) fn database(&self) -> u16 {
        self.transaction.database.unwrap_or(self.session.database())
    }

    /// Replaces the names of keys by stored keys.
    ///
    /// The cluster version is checked here and not by `SELECT`: a node may not know the version yet, and some
    /// clients ignore a refused `SELECT` and go on to write in database 0.
    #[inline]
    pub(super) fn qualify(&self, command: &Command, arguments: &mut [Bytes]) -> Result<(), Value> {
        let selected = self.database();
        if database::is_unaffected(selected, command, arguments)
            || (command.resolve(arguments).kind == Kind::Server && command.name != "watch")
        {
            return Ok(());
        }
        let Err(reason) = self.worker.placement().version.require(Version::V2, "a database other than 0")
        else {
            self.context().config.selection(selected).qualify(command, arguments);
            return Ok(());
        };
        let keys = consort_data::route::keys_of(command, arguments).unwrap_or_default();
        let has_marked_key = keys.into_iter().any(|index| database::has_marked(&arguments[index..=index]));
        match selected != 0 || has_marked_key || matches!(command.name, "move" | "swapdb") {
            true => Err(Value::error(format!("ERR {reason}"))),
            // Without a selection, `COPY` and scripts know only database 0.
            false => Ok(()),
        }
    }
}
