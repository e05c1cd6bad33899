//! One of Redis' databases in memory: a table, and the state that a table cannot hold.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::database::{command_name, stored_slice};
use consort_data::load::Packed;
use consort_data::rdb::{Error, Reader, Source, Type};
use consort_data::{Command, MutationBuilder, Operation, SingleLocation, Stamp, Table, View, prepare};
use consort_resp::Value;

/// The value in the table of a key of [another type](Extra::OtherType), so that commands such as `DEL` and
/// `EXPIRE` find the key.
const PLACEHOLDER: &[u8] = b"\0a value of another type";

#[derive(Debug, Default)]
pub struct Database {
    pub table: Table,
    /// Every key here is also in `table`.
    pub extras: BTreeMap<Bytes, Extra>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extra {
    /// The fields of a hash that expire, with their times in milliseconds since the Unix epoch.
    FieldExpiries(BTreeMap<Bytes, u64>),
    /// A description of a type that Consort lacks.
    OtherType(String),
}

/// A key's whole state, on its way to another name or database.
pub struct Copied {
    kind: Option<consort_data::Kind>,
    bytes: Vec<u8>,
    expire_at_ms: Option<u64>,
    extra: Option<Extra>,
}

impl Database {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.table.get(key).is_some()
    }

    pub fn is_other_type(&self, key: &[u8]) -> bool {
        matches!(self.extras.get(key), Some(Extra::OtherType(_)))
    }

    /// Stores the value at which `reader` stands.
    pub async fn load(
        &mut self,
        key: &[u8],
        value_type: Type,
        expire_at_ms: Option<u64>,
        reader: &mut Reader<impl Source>,
    ) -> Result<(), Error> {
        if let Type::Other(description) = value_type {
            self.set_other_type(key, description, expire_at_ms);
            return Ok(());
        }
        let loaded = reader.value().await?;
        let Some(operation) = loaded.value.operation(key, expire_at_ms) else { return Ok(()) };
        self.apply(operation);
        if !loaded.field_expiries.is_empty() {
            self.set_extra(key, Extra::FieldExpiries(loaded.field_expiries.into_iter().collect()));
        }
        Ok(())
    }

    pub fn set_other_type(&mut self, key: &[u8], description: String, expire_at_ms: Option<u64>) {
        self.apply(Operation::Set { key, value: PLACEHOLDER, expire_at_ms });
        self.set_extra(key, Extra::OtherType(description));
    }

    fn set_extra(&mut self, key: &[u8], extra: Extra) {
        self.extras.insert(Bytes::copy_from_slice(key), extra);
    }

    pub fn field_expiry(&self, key: &[u8], field: &[u8]) -> Option<u64> {
        match self.extras.get(key)? {
            Extra::FieldExpiries(fields) => fields.get(field).copied(),
            Extra::OtherType(_) => None,
        }
    }

    /// The field must exist.
    pub fn set_field_expiry(&mut self, key: &[u8], field: &[u8], at_ms: Option<u64>) {
        match (self.extras.get_mut(key), at_ms.map(|at_ms| (Bytes::copy_from_slice(field), at_ms))) {
            (Some(Extra::FieldExpiries(fields)), Some(expiry)) => fields.extend([expiry]),
            (Some(Extra::FieldExpiries(fields)), None) => drop(fields.remove(field)),
            (None, Some(expiry)) => self.set_extra(key, Extra::FieldExpiries([expiry].into())),
            _ => {}
        }
    }

    /// Deletes the hash fields whose expiry has passed.
    pub fn expire_fields(&mut self, now_ms: u64) -> Result<(), String> {
        let mut commands = Vec::new();
        for (key, extra) in &self.extras {
            let Extra::FieldExpiries(fields) = extra else { continue };
            let passed = fields.iter().filter(|(_, at_ms)| **at_ms <= now_ms);
            commands.extend(passed.map(|(field, _)| ["HDEL".into(), key.clone(), field.clone()]));
        }
        commands.iter().try_for_each(|command| self.run(command, now_ms).map(drop))?;
        self.extras.retain(|_, extra| !matches!(extra, Extra::FieldExpiries(fields) if fields.is_empty()));
        Ok(())
    }

    pub fn copy(&self, key: &[u8]) -> Option<Copied> {
        let (entry, mut bytes) = (self.table.get(key)?, Vec::new());
        let kind = Packed::write(entry.value, &mut bytes);
        Some(Copied { kind, bytes, expire_at_ms: entry.expire_at_ms, extra: self.extras.get(key).cloned() })
    }

    pub fn paste(&mut self, key: &[u8], Copied { kind, bytes, expire_at_ms, extra }: Copied) {
        self.apply(Packed { kind, bytes: &bytes }.operation(key, expire_at_ms));
        if let Some(extra) = extra {
            self.set_extra(key, extra);
        }
    }

    /// Replaces the names by stored keys, which differ only for names that begin like one.
    pub fn store_as_database_zero(&mut self) {
        let names = self.table.entries_from(0).map(|(_, entry)| entry.key);
        let marked = names.filter(|name| *stored_slice(0, name) != **name);
        let moved: Vec<_> = marked.filter_map(|name| Some((name.to_vec(), self.copy(name)?))).collect();
        moved.iter().for_each(|(name, _)| self.delete(name));
        moved.into_iter().for_each(|(name, copied)| self.paste(&stored_slice(0, &name), copied));
    }

    /// Adds the keys of another database as stored keys.
    pub fn absorb(&mut self, number: u16, other: &Database) {
        for (_, entry) in other.table.entries_from(0) {
            let copied = other.copy(entry.key).expect("the key was just listed");
            self.paste(&stored_slice(number, entry.key), copied);
        }
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.apply(Operation::Delete { key });
    }

    fn apply(&mut self, operation: Operation<'_>) {
        self.drop_extras(&operation);
        let mutation = MutationBuilder::from_iter([operation]).finish();
        mutation.iter().for_each(|mutation| self.table.apply(mutation).expect("values are validated"));
    }

    /// Runs one of Consort's commands. As in a Redis that is loading, no key expires.
    pub fn run(&mut self, arguments: &[Bytes], now_ms: u64) -> Result<Value, String> {
        let command = Command::lookup(command_name(&arguments[0])).ok_or("Consort lacks this command")?;
        let (reply, mutation) = match command.check_arity(arguments) {
            Err(reply) => (reply, None),
            Ok(()) => {
                let mut view = View::new(&self.table, None, now_ms);
                (view.keeps_expired, view.locator) = (true, &SingleLocation);
                let prepared =
                    prepare(command, arguments, &view, &Stamp { time_ms: now_ms, ..Stamp::default() });
                (prepared.reply, prepared.mutation)
            }
        };
        match (reply, mutation) {
            (Value::Error(text), None) => Err(text.into_owned()),
            (reply, None) => Ok(reply),
            // A script may return an error after it has written.
            (reply, Some(mutation)) => {
                let is_rewrite =
                    |operation: &Operation<'_>| matches!(operation, Operation::SetCollection { .. });
                for operation in mutation.operations().flatten() {
                    // Removing most fields rewrites a hash, whose other fields keep their expiry.
                    let removed = match command.name {
                        "hdel" if is_rewrite(&operation) => &arguments[2..],
                        "hgetdel" if is_rewrite(&operation) => &arguments[4..],
                        _ => {
                            self.drop_extras(&operation);
                            continue;
                        }
                    };
                    removed.iter().for_each(|field| self.set_field_expiry(&arguments[1], field, None));
                }
                self.table.apply(&mutation).map_err(|malformed| malformed.0)?;
                Ok(reply)
            }
        }
    }

    /// Forgets the extras of the key or field that `operation` replaces or removes.
    fn drop_extras(&mut self, operation: &Operation<'_>) {
        match *operation {
            Operation::Set { key, .. } | Operation::SetCollection { key, .. } | Operation::Delete { key } => {
                self.extras.remove(key);
            }
            Operation::RemoveElement { key, name, .. } => self.set_field_expiry(key, name, None),
            Operation::Flush => self.extras.clear(),
            _ => {}
        }
    }
}
