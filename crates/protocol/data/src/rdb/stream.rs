//! Encodes a stream in the Redis 7.0 format: listpack nodes of entries, the stream metadata, then the groups
//! with their pending entries and consumers.
//!
//! The format has no field for a consumer's active time; Redis substitutes its seen time.

use std::collections::BTreeMap;

use super::{put_length, put_number, put_string};
use crate::collection::stream::{self, Consumer, Delivery, Group, Id, StreamMetadata, VarintFields};
use crate::collection::{CollectionRef, Element, Kind, block};
use crate::entry::ValueRef;
use crate::view::FoundCollection;

/// The default node limits of Redis.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4096;
/// Entry flag: it has the same fields as the first entry of its node.
const HAS_SAME_FIELDS: i64 = 2;

/// The lengths of listpack entries whose back-length Redis 8.8 and Valkey 9.1 encode in one byte less than
/// Redis 7.0. No encoding suits both.
const DISPUTED_LENGTHS: [usize; 3] = [16_383, 2_097_151, 268_435_455];

/// Whether `value` is a stream that Redis 8.8 and Valkey 9.1 cannot load as it is written here.
pub fn has_disputed_length(value: ValueRef<'_>) -> bool {
    let ValueRef::Collection(collection @ CollectionRef { kind: Kind::Stream, .. }) = value else {
        return false;
    };
    let entries = collection.elements().filter(|element| stream::is_entry(element.name));
    let mut texts =
        entries.flat_map(|entry| block::elements(entry.value)).flat_map(|field| [field.name, field.value]);
    // Long texts have a header of five bytes.
    texts.any(|text| DISPUTED_LENGTHS.contains(&(5 + text.len())))
}

pub(super) fn write(found: &FoundCollection<'_>, out: &mut Vec<u8>) {
    let entries = || found.elements_at(&stream::entry(Id::FIRST));
    let mut nodes: Vec<(Vec<Element<'_>>, usize)> = Vec::new();
    for entry in entries() {
        match nodes.last_mut() {
            Some((node, bytes)) if node.len() < NODE_ENTRIES && *bytes + entry.value.len() <= NODE_BYTES => {
                node.push(entry);
                *bytes += entry.value.len();
            }
            _ => nodes.push((vec![entry], entry.value.len())),
        }
    }
    put_length(out, nodes.len());
    for (node, _) in &nodes {
        put_string(out, &Id::from_name(node[0].name).0.to_be_bytes());
        put_string(out, &pack_node(node));
    }
    let metadata = found.get(stream::METADATA).map(StreamMetadata::unpack).unwrap_or_default();
    let first = entries().next().map_or(Id::FIRST, |entry| Id::from_name(entry.name));
    put_number(out, metadata.length);
    for id in [metadata.last, first, metadata.deleted] {
        put_id(out, id);
    }
    put_number(out, metadata.added);
    let groups = with_prefix(found, &stream::group(b""));
    put_length(out, groups.len());
    for Element { name, value } in groups {
        put_string(out, name);
        put_group(found, Group::unpack(value), out);
    }
}

fn put_group(found: &FoundCollection<'_>, group: Group, out: &mut Vec<u8>) {
    put_id(out, group.last);
    put_number(out, group.read.unwrap_or(u64::MAX));
    let first = stream::pending(group.number, Id::FIRST);
    let pending = with_prefix(found, &first[..first.len() - size_of::<Id>()]);
    let mut by_consumer: BTreeMap<u64, Vec<&[u8]>> = BTreeMap::new();
    put_length(out, pending.len());
    for Element { name: id, value } in pending {
        let delivery = Delivery::unpack(value);
        out.extend_from_slice(id);
        out.extend_from_slice(&delivery.at_ms.to_le_bytes());
        put_number(out, delivery.count);
        by_consumer.entry(delivery.consumer).or_default().push(id);
    }
    let consumers = with_prefix(found, &stream::consumer(group.number, b""));
    put_length(out, consumers.len());
    for Element { name, value } in consumers {
        let consumer = Consumer::unpack(value);
        put_string(out, name);
        out.extend_from_slice(&consumer.seen_ms.to_le_bytes());
        let ids = by_consumer.remove(&consumer.number).unwrap_or_default();
        put_length(out, ids.len());
        out.extend(ids.concat());
    }
}

/// Strips the prefix from the names.
fn with_prefix<'a>(found: &FoundCollection<'a>, prefix: &[u8]) -> Vec<Element<'a>> {
    let rest = |element: Element<'a>| Some(Element { name: element.name.strip_prefix(prefix)?, ..element });
    found.elements_at(prefix).map_while(rest).collect()
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    put_number(out, id.ms());
    put_number(out, id.number());
}

/// The entry count, the deleted count, the first entry's fields, then each entry with a relative id.
fn pack_node(entries: &[Element<'_>]) -> Vec<u8> {
    let first = Id::from_name(entries[0].name);
    let names: Vec<&[u8]> = block::elements(entries[0].value).map(|field| field.name).collect();
    let mut pack = Listpack::default();
    for number in [entries.len(), 0, names.len()] {
        pack.number(number as i64);
    }
    names.iter().for_each(|name| pack.text(name));
    pack.number(0);
    for entry in entries {
        let (id, before) = (Id::from_name(entry.name), pack.count);
        let fields = || block::elements(entry.value);
        let is_same = fields().map(|field| field.name).eq(names.iter().copied());
        pack.number(if is_same { HAS_SAME_FIELDS } else { 0 });
        pack.number(id.ms().wrapping_sub(first.ms()) as i64);
        pack.number(id.number().wrapping_sub(first.number()) as i64);
        if !is_same {
            pack.number(fields().count() as i64);
        }
        for field in fields() {
            if !is_same {
                pack.text(field.name);
            }
            pack.text(field.value);
        }
        pack.number((pack.count - before) as i64);
    }
    pack.finish()
}

#[derive(Default)]
struct Listpack {
    parts: Vec<u8>,
    count: usize,
}

impl Listpack {
    fn number(&mut self, number: i64) {
        match number {
            0..0x80 => self.push(&[number as u8], &[]),
            -0x8000..0x8000 => self.push(&[0xf1], &(number as i16).to_le_bytes()),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    fn text(&mut self, text: &[u8]) {
        let [low, high, higher, highest] = (text.len() as u32).to_le_bytes();
        match text.len() {
            0..0x40 => self.push(&[0x80 | low], text),
            0x40..0x1000 => self.push(&[0xe0 | high, low], text),
            _ => self.push(&[0xf0, low, high, higher, highest], text),
        }
    }

    fn push(&mut self, head: &[u8], content: &[u8]) {
        self.parts.extend_from_slice(head);
        self.parts.extend_from_slice(content);
        self.count += 1;
        // The back-length, in the size that Redis 7.0 expects.
        let length = head.len() + content.len();
        let more =
            usize::from(length >= 128) + DISPUTED_LENGTHS.iter().filter(|bound| length >= **bound).count();
        self.parts.push((length >> (7 * more)) as u8);
        self.parts.extend((0..more).rev().map(|index| (length >> (7 * index)) as u8 | 0x80));
    }

    fn finish(self) -> Vec<u8> {
        let bytes = (4 + 2 + self.parts.len() + 1) as u32;
        // `u16::MAX` means that the reader must count the entries.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&bytes.to_le_bytes()[..], &count.to_le_bytes(), &self.parts, &[0xff]].concat()
    }
}
