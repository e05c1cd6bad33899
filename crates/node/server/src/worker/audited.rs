//! Audited commands between their arrival and their reply.

use std::sync::Arc;

use bytes::Bytes;
use consort_data::Command;
use consort_resp::{ErrorCode, Value};
use consort_state::Context;
use consort_state::clients::Client;
use consort_state::cluster_view::ClusterView;
use consort_state::diagnostics::audit::{self, Audit, Event};

/// Records its commands when it is dropped, since a client may leave before the reply.
#[derive(Debug)]
pub struct Audited {
    audit: Arc<Audit>,
    cluster: Arc<ClusterView>,
    /// Each with its index in the transaction.
    events: Vec<(usize, Event)>,
    is_outcome_known: bool,
}

impl Audited {
    /// `None` if none of the commands is audited.
    #[cold]
    pub fn of<'a>(
        commands: impl Iterator<Item = (&'static Command, &'a [Bytes])>,
        (client, database): (&Client, u16),
        context: &Context,
    ) -> Option<Box<Audited>> {
        let event = |(index, (command, arguments)): (usize, (&'static Command, &[Bytes]))| {
            let command = Some(command.resolve(arguments)).filter(|command| command.is_audited())?;
            let text = audit::describe(command, arguments, database)?;
            Some((index, Event::of_client(command.name, text, &client.names().user, client.peer)))
        };
        let events: Vec<_> = commands.enumerate().filter_map(event).collect();
        let (audit, cluster) = (context.diagnostics.audit(), &context.cluster);
        (!events.is_empty()).then(|| {
            Box::new(Audited {
                audit: audit.clone(),
                cluster: cluster.clone(),
                events,
                is_outcome_known: false,
            })
        })
    }

    /// Forgets the commands that had no effect.
    pub fn on_reply(&mut self, reply: &Value, is_transaction: bool) {
        self.is_outcome_known =
            !matches!(reply, Value::Error(text) if ErrorCode::of(text) == Some(ErrorCode::Unknown));
        match reply {
            _ if !self.is_outcome_known => {}
            Value::Array(replies) if is_transaction => {
                self.events.retain(|(index, _)| !replies.get(*index).is_some_and(Value::is_error));
            }
            _ if is_transaction || reply.is_error() => self.events.clear(),
            _ => {}
        }
    }
}

impl Drop for Audited {
    fn drop(&mut self) {
        for (_, mut event) in self.events.drain(..) {
            if !self.is_outcome_known {
                event.text += " (outcome unknown)";
            }
            self.audit.record(&self.cluster.state(), event);
        }
    }
}
