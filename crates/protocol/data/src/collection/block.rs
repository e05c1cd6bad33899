//! A packed run of elements. Each is a name and a value, both prefixed with a varint length.
//!
//! A hash field that expires has a third varint after its name: its expiry plus 2^32, which no length
//! reaches. [`Element`]s omit the expiry and [`Field`]s include it.
//!
//! All functions except [`check`], [`checked`], [`checked_fields`] and [`whole_elements`] assume a
//! well-formed run.

use std::cmp::Ordering;

use bytes::BufMut;

use super::Order;
use crate::errors::Malformed;
use crate::varint::{self, Reader};

const EXPIRY_BASE: u64 = 1 << 32;
/// The latest expiry that Redis' formats can hold, in the year 10889.
pub(crate) const MAX_FIELD_EXPIRY_MS: u64 = (1 << 48) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Element<'a> {
    pub name: &'a [u8],
    pub value: &'a [u8],
}

impl<'a> Element<'a> {
    pub fn encoded_bytes(&self) -> usize {
        let block = |bytes: &[u8]| varint::length(bytes.len() as u64) + bytes.len();
        block(self.name) + block(self.value)
    }

    #[inline(always)]
    pub fn write(&self, out: &mut impl BufMut) {
        varint::put(out, self.name.len() as u64);
        out.put_slice(self.name);
        varint::put(out, self.value.len() as u64);
        out.put_slice(self.value);
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'a>) -> Self {
        Field::read(reader).element()
    }
}

/// An element with its expiry. Only the elements of hashes can have one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Field<'a> {
    pub name: &'a [u8],
    pub value: &'a [u8],
    /// In wall-clock milliseconds; at most [`MAX_FIELD_EXPIRY_MS`].
    pub expire_at_ms: Option<u64>,
}

impl<'a> From<Element<'a>> for Field<'a> {
    fn from(Element { name, value }: Element<'a>) -> Self {
        Field { name, value, expire_at_ms: None }
    }
}

impl<'a> Field<'a> {
    pub fn element(&self) -> Element<'a> {
        Element { name: self.name, value: self.value }
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expire_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    pub fn encoded_bytes(&self) -> usize {
        self.element().encoded_bytes()
            + self.expire_at_ms.map_or(0, |at_ms| varint::length(EXPIRY_BASE + at_ms))
    }

    pub fn write(&self, out: &mut impl BufMut) {
        varint::put(out, self.name.len() as u64);
        out.put_slice(self.name);
        if let Some(at_ms) = self.expire_at_ms {
            varint::put(out, EXPIRY_BASE + at_ms);
        }
        varint::put(out, self.value.len() as u64);
        out.put_slice(self.value);
    }

    #[inline(always)]
    fn read(reader: &mut Reader<'a>) -> Self {
        #[cfg(test)]
        super::looked_at::record();
        Field::try_read(reader).expect("the run is well formed")
    }

    #[inline(always)]
    fn try_read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (name, number) = (reader.block()?, reader.varint()?);
        match number.checked_sub(EXPIRY_BASE) {
            None => Ok(Field { name, value: reader.take(number as usize)?, expire_at_ms: None }),
            Some(at_ms) => {
                Ok(Field { name, value: reader.block()?, expire_at_ms: Some(check_expiry(at_ms)?) })
            }
        }
    }
}

pub(crate) fn check_expiry(at_ms: u64) -> Result<u64, Malformed> {
    if at_ms <= MAX_FIELD_EXPIRY_MS { Ok(at_ms) } else { Err(Malformed("a field expiry out of range")) }
}

/// Like [`checked`], but accepts expiries.
pub(crate) fn checked_fields(run: &[u8]) -> Result<Vec<Element<'_>>, Malformed> {
    let mut reader = Reader::new(run);
    std::iter::from_fn(|| (!reader.is_empty()).then(|| Ok(Field::try_read(&mut reader)?.element()))).collect()
}

/// Parses a run from an untrusted source.
pub(crate) fn checked(run: &[u8]) -> Result<Vec<Element<'_>>, Malformed> {
    let mut reader = Reader::new(run);
    let mut elements = Vec::new();
    while !reader.is_empty() {
        elements.push(Element { name: reader.block()?, value: reader.block()? });
    }
    Ok(elements)
}

/// Like [`checked`], without collecting the elements.
pub(crate) fn check(run: &[u8]) -> Result<(), Malformed> {
    let mut reader = Reader::new(run);
    while !reader.is_empty() {
        reader.block()?;
        reader.block()?;
    }
    Ok(())
}

/// The longest prefix of `bytes` that consists of whole elements.
pub(crate) fn whole_elements(bytes: &[u8]) -> &[u8] {
    let (mut reader, mut end) = (Reader::new(bytes), 0);
    while Field::try_read(&mut reader).is_ok() {
        end = bytes.len() - reader.remaining();
    }
    &bytes[..end]
}

pub(crate) fn elements(run: &[u8]) -> impl Iterator<Item = Element<'_>> {
    let mut reader = Reader::new(run);
    std::iter::from_fn(move || (!reader.is_empty()).then(|| Element::read(&mut reader)))
}

pub(crate) fn fields(run: &[u8]) -> impl Iterator<Item = Field<'_>> {
    let mut reader = Reader::new(run);
    std::iter::from_fn(move || (!reader.is_empty()).then(|| Field::read(&mut reader)))
}

/// Usually only the last element is needed, so the others are collected lazily.
pub(crate) fn reversed(run: &[u8]) -> impl Iterator<Item = Element<'_>> {
    let mut others: Option<Vec<Element<'_>>> = None;
    let mut is_first = true;
    std::iter::from_fn(move || {
        if std::mem::take(&mut is_first) {
            return elements(run).last();
        }
        let others = others.get_or_insert_with(|| {
            let mut all: Vec<_> = elements(run).collect();
            all.pop();
            all
        });
        others.pop()
    })
}

pub(crate) fn encodings(run: &[u8]) -> impl Iterator<Item = &[u8]> {
    encoded_fields(run).map(|(encoding, _)| encoding)
}

pub(crate) fn encoded_fields(run: &[u8]) -> impl Iterator<Item = (&[u8], Field<'_>)> {
    let mut reader = Reader::new(run);
    std::iter::from_fn(move || {
        let rest = Some(reader.rest()).filter(|rest| !rest.is_empty())?;
        let field = Field::read(&mut reader);
        Some((&rest[..rest.len() - reader.remaining()], field))
    })
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ElementSpan {
    pub index: usize,
    pub start: usize,
    /// Equal to `start` if the element does not exist.
    pub end: usize,
    pub value: usize,
}

impl ElementSpan {
    pub fn exists(&self) -> bool {
        self.end > self.start
    }
}

/// Locates the element with this name, or its insertion point.
pub(crate) fn find(run: &[u8], name: &[u8], order: Order) -> ElementSpan {
    let (mut index, skipped) = if order == Order::ByName { skip_lower(run, name) } else { (0, 0) };
    let mut reader = Reader::new(&run[skipped..]);
    loop {
        let start = run.len() - reader.remaining();
        if reader.is_empty() {
            return ElementSpan { index, start, end: start, value: start };
        }
        let element = Element::read(&mut reader);
        let end = run.len() - reader.remaining();
        let ordering = match order {
            Order::ByName => compare(element.name, name),
            Order::ByHash if is_equal(element.name, name) => Ordering::Equal,
            Order::ByHash => Ordering::Less,
        };
        match ordering {
            Ordering::Equal => return ElementSpan { index, start, end, value: end - element.value.len() },
            Ordering::Greater => return ElementSpan { index, start, end: start, value: start },
            Ordering::Less => {}
        }
        index += 1;
    }
}

/// Passes the short elements that their first eight bytes put before `name`, without decoding them. Returns
/// their number and size.
#[inline]
fn skip_lower(run: &[u8], name: &[u8]) -> (usize, usize) {
    let bound = name.first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
    let (mut count, mut at) = (0, 0);
    while let [name_len @ 8..0x80, a, b, c, d, e, f, g, h, ..] = run[at..]
        && u64::from_be_bytes([a, b, c, d, e, f, g, h]) < bound
        && let value_len @ ..0x80 = run[at + 1 + name_len as usize]
    {
        #[cfg(test)]
        super::looked_at::record();
        (count, at) = (count + 1, at + 2 + name_len as usize + value_len as usize);
    }
    (count, at)
}

/// Like [`get`], but stops early in name order.
#[inline]
pub(crate) fn get_in_order<'a>(run: &'a [u8], name: &[u8], order: Order) -> Option<Field<'a>> {
    if order == Order::ByHash {
        return get(run, name);
    }
    let span = find(run, name, order);
    span.exists().then(|| Field::read(&mut Reader::new(&run[span.start..])))
}

pub(crate) fn get<'a>(run: &'a [u8], name: &[u8]) -> Option<Field<'a>> {
    fields(run).find(|field| is_equal(field.name, name))
}

/// The names of a run mostly differ in their last byte, which spares the call of `memcmp`.
#[inline]
fn is_equal(one: &[u8], other: &[u8]) -> bool {
    one.last() == other.last() && one == other
}

/// Positions and scores differ in their first eight bytes, which spares the call of `memcmp`.
#[inline]
fn compare(one: &[u8], other: &[u8]) -> Ordering {
    match (one.first_chunk(), other.first_chunk()) {
        (Some(one), Some(other)) if one != other => u64::from_be_bytes(*one).cmp(&u64::from_be_bytes(*other)),
        _ => one.cmp(other),
    }
}

pub(crate) fn put<'a>(run: &mut Vec<u8>, span: ElementSpan, element: impl Into<Field<'a>>) {
    let element = element.into();
    let (old_bytes, new_bytes) = (span.end - span.start, element.encoded_bytes());
    let old_length = run.len();
    if new_bytes > old_bytes {
        let more = new_bytes - old_bytes;
        reserve(run, more);
        if span.start == old_length {
            return element.write(run);
        }
        run.resize(old_length + more, 0);
    }
    if new_bytes != old_bytes {
        run.copy_within(span.end..old_length, span.start + new_bytes);
    }
    run.truncate(old_length + new_bytes - old_bytes);
    let mut room = &mut run[span.start..span.start + new_bytes];
    element.write(&mut room);
}

pub(crate) fn remove(run: &mut Vec<u8>, span: ElementSpan) {
    run.drain(span.start..span.end);
}

/// The run without the elements that `selects` accepts, and their number; `None` if there are none.
pub(crate) fn without(run: &[u8], mut selects: impl FnMut(Field<'_>) -> bool) -> Option<(Vec<u8>, usize)> {
    let mut removed = 0;
    let is_kept = |(_, field): &(&[u8], Field<'_>)| {
        let is_selected = selects(*field);
        removed += usize::from(is_selected);
        !is_selected
    };
    let kept: Vec<_> = encoded_fields(run).filter(is_kept).map(|(encoding, _)| encoding).collect();
    (removed > 0).then(|| (kept.concat(), removed))
}

/// Reserves `more` bytes plus about an eighth; doubling would leave a third unused on average.
fn reserve(run: &mut Vec<u8>, more: usize) {
    if run.len() + more > run.capacity() {
        run.reserve_exact(more + (run.len() / 8).max(16));
    }
}
