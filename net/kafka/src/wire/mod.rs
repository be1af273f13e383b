//! [Kafka's wire format](https://kafka.apache.org/protocol), in both directions. Memory never follows a received count.

mod code;
pub mod messages;

pub use code::Code;
pub(crate) use code::Refusal;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::ops::RangeInclusive;

/// The most elements of all arrays in one message. The largest cluster has a quarter as many partitions.
const ELEMENTS_MAX: usize = 1 << 18;
/// Bytes of this length are sent from where they lie.
const SHARED_FROM: usize = 4096;

/// A kind of request.
#[derive(Clone, Debug)]
pub struct Api {
    /// Its number.
    pub key: i16,
    /// The versions that are served.
    pub versions: RangeInclusive<i16>,
    /// The first version with compact lengths and tagged fields.
    pub flexible_from: i16,
}

/// A request.
pub trait Call: Wire {
    /// Its kind.
    const API: Api;
    /// Its answer.
    type Response: Wire;
}

/// A value with an encoding.
pub trait Wire: Sized {
    /// Returns `None` if the bytes are no such value.
    fn read(input: &mut Decoder) -> Option<Self>;
    /// Appends the value.
    fn write(&self, out: &mut Encoder);
}

/// The rest of a received message.
#[derive(Clone, Debug)]
pub struct Decoder {
    rest: Bytes,
    version: i16,
    is_flexible: bool,
    pub(crate) elements: usize,
}

impl Decoder {
    /// Begins with the fixed fields of a header.
    pub fn new(rest: Bytes) -> Decoder {
        Decoder { rest, version: 0, is_flexible: false, elements: 0 }
    }

    /// Reads the end of the header, and the message behind it.
    pub fn body<T: Wire>(&mut self, api: &Api, version: i16) -> Option<T> {
        (self.version, self.is_flexible) = (version, version >= api.flexible_from);
        self.skip_tags()?;
        T::read(self)
    }

    fn take(&mut self, length: usize) -> Option<Bytes> {
        (length <= self.rest.len()).then(|| self.rest.split_to(length))
    }

    fn varint(&mut self) -> Option<usize> {
        let mut number = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.rest.try_get_u8().ok()?;
            number |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// Reads a length whose fixed form has `width` bytes. The inner `None` is null.
    fn length(&mut self, width: usize) -> Option<Option<usize>> {
        Some(match width {
            _ if self.is_flexible => self.varint()?.checked_sub(1),
            2 => i16::read(self)?.try_into().ok(),
            _ => i32::read(self)?.try_into().ok(),
        })
    }

    fn count(&mut self, elements: usize) -> Option<()> {
        self.elements += elements;
        (self.elements <= ELEMENTS_MAX).then_some(())
    }

    fn skip_tags(&mut self) -> Option<()> {
        for _ in 0..if self.is_flexible { self.varint()? } else { 0 } {
            let (_tag, length) = (self.varint()?, self.varint()?);
            self.take(length).and(self.count(1))?;
        }
        Some(())
    }
}

/// A frame that is being written.
#[derive(Debug, Default)]
pub struct Encoder {
    pieces: Vec<Bytes>,
    open: BytesMut,
    version: i16,
    is_flexible: bool,
}

impl Encoder {
    /// Ends the header, and adds a message. Returns the frame with its length, in pieces.
    pub fn frame(mut self, api: &Api, version: i16, message: &impl Wire) -> Vec<Bytes> {
        (self.version, self.is_flexible) = (version, version >= api.flexible_from);
        // A client reads this answer before it knows the versions.
        if api.key != messages::api_versions::Request::API.key {
            self.no_tags();
        }
        message.write(&mut self);
        self.pieces.push(self.open.freeze());
        let length = self.pieces.iter().map(Bytes::len).sum::<usize>() as u32;
        self.pieces.insert(0, Bytes::copy_from_slice(&length.to_be_bytes()));
        self.pieces
    }

    fn length(&mut self, length: Option<usize>, width: usize) {
        let length = length.map_or(-1, |length| length as i64);
        if self.is_flexible {
            put_varint(&mut self.open, (length + 1) as u64)
        } else {
            self.open.put_int(length, width)
        }
    }

    fn no_tags(&mut self) {
        if self.is_flexible {
            self.open.put_u8(0);
        }
    }
}

pub(crate) fn put_varint(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Wire for $number {
            fn read(input: &mut Decoder) -> Option<Self> {
                let bytes = *input.rest.first_chunk()?;
                input.rest.advance(size_of::<Self>());
                Some(Self::from_be_bytes(bytes))
            }
            fn write(&self, out: &mut Encoder) {
                out.open.put_slice(&self.to_be_bytes());
            }
        }
    )*};
}

numbers!(i8, i16, i32, i64, u128);

impl Wire for bool {
    fn read(input: &mut Decoder) -> Option<bool> {
        Some(i8::read(input)? != 0)
    }
    fn write(&self, out: &mut Encoder) {
        i8::from(*self).write(out);
    }
}

/// A value that follows its length, and may be null.
pub trait LengthPrefixed: Sized {
    /// The bytes of the length in its fixed form.
    const WIDTH: usize = 4;
    /// Reads a value of this length.
    fn read_content(input: &mut Decoder, length: usize) -> Option<Self>;
    /// Appends the value with its length.
    fn write_counted(&self, out: &mut Encoder);
}

impl<T: LengthPrefixed> Wire for T {
    fn read(input: &mut Decoder) -> Option<T> {
        Option::read(input)?
    }
    fn write(&self, out: &mut Encoder) {
        self.write_counted(out);
    }
}

impl<T: LengthPrefixed> Wire for Option<T> {
    fn read(input: &mut Decoder) -> Option<Option<T>> {
        input.length(T::WIDTH)?.map_or(Some(None), |length| T::read_content(input, length).map(Some))
    }
    fn write(&self, out: &mut Encoder) {
        match self {
            Some(value) => value.write_counted(out),
            None => out.length(None, T::WIDTH),
        }
    }
}

impl LengthPrefixed for String {
    const WIDTH: usize = 2;
    fn read_content(input: &mut Decoder, length: usize) -> Option<String> {
        // A text is copied, so a long one counts as several elements.
        i16::try_from(length).ok().and(input.count(length / 128))?;
        str::from_utf8(&input.take(length)?).ok().map(String::from)
    }
    fn write_counted(&self, out: &mut Encoder) {
        let text = &self[..self.floor_char_boundary(i16::MAX as usize)];
        out.length(Some(text.len()), Self::WIDTH);
        out.open.put_slice(text.as_bytes());
    }
}

impl LengthPrefixed for Bytes {
    fn read_content(input: &mut Decoder, length: usize) -> Option<Bytes> {
        input.take(length)
    }
    fn write_counted(&self, out: &mut Encoder) {
        out.length(Some(self.len()), Self::WIDTH);
        if self.len() < SHARED_FROM {
            out.open.put_slice(self)
        } else {
            out.pieces.extend([out.open.split().freeze(), self.clone()])
        }
    }
}

impl<T: Wire> LengthPrefixed for Vec<T> {
    fn read_content(input: &mut Decoder, length: usize) -> Option<Vec<T>> {
        input.count(length)?;
        let mut all = Vec::new();
        for _ in 0..length {
            all.push(T::read(input)?);
        }
        Some(all)
    }
    fn write_counted(&self, out: &mut Encoder) {
        out.length(Some(self.len()), Self::WIDTH);
        self.iter().for_each(|element| element.write(out));
    }
}

/// The part of a message that concerns one topic.
#[derive(Clone, Debug)]
pub struct Topic<P> {
    /// The topic.
    pub name: String,
    /// An element for each partition.
    pub partitions: Vec<P>,
}

impl<P> Topic<P> {
    /// Returns the answer to this part.
    pub(crate) fn map<A>(&self, answer: impl FnMut(&P) -> A) -> Topic<A> {
        Topic { name: self.name.clone(), partitions: self.partitions.iter().map(answer).collect() }
    }
}

/// The partitions of all topics, each with the name of its own.
pub(crate) fn flatten<P>(topics: &[Topic<P>]) -> impl Iterator<Item = (&str, &P)> {
    topics.iter().flat_map(|topic| topic.partitions.iter().map(|partition| (&*topic.name, partition)))
}

/// Gives one answer for each [flattened](flatten) partition the shape of the request.
pub(crate) fn regroup<P, A>(topics: &[Topic<P>], answers: impl IntoIterator<Item = A>) -> Vec<Topic<A>> {
    let mut answers = answers.into_iter();
    topics.iter().map(|topic| topic.map(|_| answers.next().expect("each partition has an answer"))).collect()
}

impl<P: Wire> Wire for Topic<P> {
    fn read(input: &mut Decoder) -> Option<Self> {
        let topic = Topic { name: Wire::read(input)?, partitions: Wire::read(input)? };
        input.skip_tags().map(|()| topic)
    }
    fn write(&self, out: &mut Encoder) {
        self.name.write(out);
        self.partitions.write(out);
        out.no_tags();
    }
}
