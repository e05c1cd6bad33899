//! A packed run of elements. Each is a name and a value, both prefixed with a varint length.
//!
//! All functions except [`checked`] assume a well-formed run.

use bytes::BufMut;

use super::Order;
use crate::table::Malformed;
use crate::varint::{self, Reader};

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

    pub fn write(&self, out: &mut impl BufMut) {
        for bytes in [self.name, self.value] {
            varint::put(out, bytes.len() as u64);
            out.put_slice(bytes);
        }
    }

    fn read(reader: &mut Reader<'a>) -> Self {
        #[cfg(test)]
        super::looked_at::record();
        let mut block = || reader.block().expect("the run is well formed");
        Element { name: block(), value: block() }
    }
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

pub(crate) fn elements(run: &[u8]) -> impl Iterator<Item = Element<'_>> {
    let mut reader = Reader::new(run);
    std::iter::from_fn(move || (!reader.is_empty()).then(|| Element::read(&mut reader)))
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
    let mut start = 0;
    elements(run).map(move |element| {
        let end = start + element.encoded_bytes();
        let encoding = &run[start..end];
        start = end;
        encoding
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
    let mut reader = Reader::new(run);
    let mut index = 0;
    loop {
        let start = run.len() - reader.remaining();
        if reader.is_empty() {
            return ElementSpan { index, start, end: start, value: start };
        }
        let element = Element::read(&mut reader);
        let end = run.len() - reader.remaining();
        if element.name == name {
            return ElementSpan { index, start, end, value: end - element.value.len() };
        }
        if order == Order::ByName && element.name > name {
            return ElementSpan { index, start, end: start, value: start };
        }
        index += 1;
    }
}

pub(crate) fn get<'a>(run: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    elements(run).find(|element| element.name == name).map(|element| element.value)
}

pub(crate) fn put(run: &mut Vec<u8>, span: ElementSpan, element: &Element<'_>) {
    let (old_bytes, new_bytes) = (span.end - span.start, element.encoded_bytes());
    let old_length = run.len();
    if new_bytes > old_bytes {
        let more = new_bytes - old_bytes;
        reserve(run, more);
        run.resize(old_length + more, 0);
    }
    run.copy_within(span.end..old_length, span.start + new_bytes);
    run.truncate(old_length + new_bytes - old_bytes);
    let mut room = &mut run[span.start..span.start + new_bytes];
    element.write(&mut room);
}

pub(crate) fn remove(run: &mut Vec<u8>, span: ElementSpan) {
    run.drain(span.start..span.end);
}

/// Reserves `more` bytes plus about an eighth; doubling would leave a third unused on average.
fn reserve(run: &mut Vec<u8>, more: usize) {
    if run.len() + more > run.capacity() {
        run.reserve_exact(more + (run.len() / 8).max(16));
    }
}
