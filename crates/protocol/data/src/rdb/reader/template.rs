//! The hashes of Redis 8.10 that store only values, and take their field names from a template.
//!
//! A file defines its templates before its keys, which refer to them by id. A `DUMP` payload has the names in
//! front of the values. The values are either separate strings, or one listpack that begins with the id.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::value::ELEMENT_BYTES;
use super::{Part, Reader, Visitor};
use crate::mutation::MAX_BYTES;
use crate::rdb::input::{Error, Source, malformed};
use crate::rdb::packed::{self, DecodeError};
use crate::rdb::{TOO_LARGE, code};

const MISMATCH: DecodeError = "another number of values than its hash template has fields";

#[derive(Default)]
pub(super) struct Templates {
    by_id: BTreeMap<u64, Arc<[Bytes]>>,
    /// The field names of the hash being read.
    current: Arc<[Bytes]>,
}

impl Templates {
    fn select(&mut self, id: Option<u64>) -> Result<(), DecodeError> {
        self.current = id.and_then(|id| self.by_id.get(&id)).ok_or("an undefined hash template")?.clone();
        Ok(())
    }
}

impl<S: Source> Reader<S> {
    pub(super) async fn define_template(&mut self) -> Result<(), Error> {
        let (id, names) = (self.input.length().await?, self.field_names(false).await?);
        match self.templates.by_id.insert(id, names) {
            None => Ok(()),
            Some(_) => malformed(format!("a second hash template with the id {id}")),
        }
    }

    async fn field_names(&mut self, is_packed: bool) -> Result<Arc<[Bytes]>, Error> {
        let (mut names, mut bytes) = (Vec::new(), 0);
        let mut add = |name: Bytes| {
            bytes += name.len() + ELEMENT_BYTES;
            names.push(name);
            if bytes > MAX_BYTES { Err(TOO_LARGE) } else { Ok(()) }
        };
        if is_packed {
            packed::listpack(&self.input.string().await?, &mut add)?;
        } else {
            for _ in 0..self.input.length().await? {
                // A slice would keep its whole chunk alive.
                add(Bytes::copy_from_slice(&self.input.string().await?))?;
            }
        }
        if names.is_empty() { malformed("a hash template without fields") } else { Ok(names.into()) }
    }

    /// Returns the number of strings that hold the values.
    pub(super) async fn begin_template_hash(&mut self) -> Result<u64, Error> {
        match self.code {
            code::TEMPLATE_LISTPACK_BY_ID => return Ok(1),
            code::TEMPLATE_STRINGS_BY_ID => self.templates.select(Some(self.input.length().await?))?,
            _ => match self.input.length().await? {
                form @ (0 | 1) => self.templates.current = self.field_names(form == 0).await?,
                form => return malformed(format!("field names in the unknown format {form}")),
            },
        }
        Ok(if self.code == code::TEMPLATE_LISTPACK { 1 } else { self.templates.current.len() as u64 })
    }

    pub(super) async fn template_field(&mut self, visit: &mut impl Visitor) -> Result<(), Error> {
        let names = &self.templates.current;
        visit(Part::Text(names[names.len() - 1 - self.remaining as usize].clone()))?;
        Ok(visit(Part::Text(self.input.string().await?))?)
    }

    pub(super) async fn template_listpack(&mut self, visit: &mut impl Visitor) -> Result<(), Error> {
        let (node, mut count) = (self.input.string().await?, 0);
        packed::listpack(&node, &mut |text| {
            count += 1;
            match count {
                // In a payload, the id means something only to the server that wrote it.
                1 if self.code == code::TEMPLATE_LISTPACK => Ok(()),
                1 => self.templates.select(std::str::from_utf8(&text).ok().and_then(|id| id.parse().ok())),
                _ => {
                    visit(Part::Text(self.templates.current.get(count - 2).ok_or(MISMATCH)?.clone()))?;
                    visit(Part::Text(text))
                }
            }
        })?;
        if count == self.templates.current.len() + 1 { Ok(()) } else { malformed(MISMATCH) }
    }
}
