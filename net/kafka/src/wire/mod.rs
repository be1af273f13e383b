//! Encoding and decoding of [Kafka's wire format](https://kafka.apache.org/protocol), for both requests and responses.
//! The decoder never preallocates memory based on a received count.

mod code;
pub mod messages;

pub use code::Code;
pub(crate) use code::Rejection;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::ops::RangeInclusive;

/// The maximum total number of array elements in one message. It is four times the number of partitions of the
/// largest cluster, so that a request can name all of them.
const ELEMENTS_MAX: usize = 1 << 18;
/// Byte strings of at least this length are sent without being copied.
const ZERO_COPY_BYTES_MIN: usize = 4096;

/// A Kafka API, that is, a type of request.
#[derive(Clone, Debug)]
pub struct Api {
    /// The name in snake case, such as `list_offsets`.
    pub name: &'static str,
    /// The API key.
    pub key: i16,
    /// The supported versions.
    pub versions: RangeInclusive<i16>,
    /// The first version with compact lengths and tagged fields.
    pub flexible_from: i16,
}

/// Returns the response to an ApiVersions request of any version, and the version in which to encode it.
pub(crate) fn supported_versions(version: i16) -> (i16, messages::api_versions::Response) {
    use messages::api_versions::{Request, Response, Versions};
    // Older versions of librdkafka compress only if Produce is advertised from version 0.
    let min = |api: &Api| if api.key == messages::produce::KEY { 0 } else { *api.versions.start() };
    let apis =
        messages::APIS.iter().map(|api| Versions { key: api.key, min: min(api), max: *api.versions.end() });
    let response = Response { apis: apis.collect(), ..Default::default() };
    if Request::API.versions.contains(&version) {
        (version, response)
    } else {
        (0, Response { code: Code::UNSUPPORTED_VERSION, ..response })
    }
}

/// A request message of a Kafka API.
pub trait ApiRequest: Wire {
    /// The API that this request belongs to.
    const API: Api;
    /// The response message.
    type Response: Wire;
}

/// A value that can be encoded and decoded in Kafka's wire format.
pub trait Wire: Sized {
    /// Decodes a value. Returns `None` if the input is malformed.
    fn read(input: &mut Decoder) -> Option<Self>;
    /// Appends the encoded value to `out`.
    fn write(&self, out: &mut Encoder);
}

/// A decoder for a received message.
#[derive(Clone, Debug)]
pub struct Decoder {
    remaining: Bytes,
    version: i16,
    is_flexible: bool,
    /// The number of elements decoded so far, which bounds the memory and CPU time that a message can cost.
    pub(crate) elements: usize,
}

impl Decoder {
    /// Creates a decoder for a message that starts with a header. Lengths have a fixed width until [`Self::body`] sets
    /// the version.
    pub fn new(remaining: Bytes) -> Decoder {
        Decoder { remaining, version: 0, is_flexible: false, elements: 0 }
    }

    /// Reads the header's tagged fields, and then the message body in the given version.
    pub fn body<T: Wire>(&mut self, api: &Api, version: i16) -> Option<T> {
        (self.version, self.is_flexible) = (version, version >= api.flexible_from);
        self.skip_tags()?;
        T::read(self)
    }

    fn take(&mut self, length: usize) -> Option<Bytes> {
        (length <= self.remaining.len()).then(|| self.remaining.split_to(length))
    }

    fn varint(&mut self) -> Option<usize> {
        let mut number = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.remaining.try_get_u8().ok()?;
            number |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// Reads a length, which has `width` bytes unless the version is flexible. The inner `None` means null.
    fn length(&mut self, width: usize) -> Option<Option<usize>> {
        Some(match width {
            _ if self.is_flexible => self.varint()?.checked_sub(1),
            2 => i16::read(self)?.try_into().ok(),
            _ => i32::read(self)?.try_into().ok(),
        })
    }

    /// Counts decoded elements. Returns `None` if the message has too many.
    fn count_elements(&mut self, elements: usize) -> Option<()> {
        self.elements += elements;
        (self.elements <= ELEMENTS_MAX).then_some(())
    }

    /// Skips the tagged fields that end each struct in a flexible version. The gateway uses none of them.
    fn skip_tags(&mut self) -> Option<()> {
        for _ in 0..if self.is_flexible { self.varint()? } else { 0 } {
            let _tag = self.varint()?;
            let length = self.varint()?;
            self.take(length).and(self.count_elements(1))?;
        }
        Some(())
    }
}

/// An encoder for one outgoing frame.
#[derive(Debug, Default)]
pub struct Encoder {
    chunks: Vec<Bytes>,
    current_chunk: BytesMut,
    /// The distinct error codes that have been written.
    errors: Vec<Code>,
    version: i16,
    is_flexible: bool,
}

impl Encoder {
    /// Finishes the header and appends `message`. Returns the length-prefixed frame as a list of chunks.
    pub fn frame(self, api: &Api, version: i16, message: &impl Wire) -> Vec<Bytes> {
        self.frame_with_errors(api, version, message).0
    }

    /// Like [`Self::frame`], but also returns the distinct error codes in the message.
    pub(crate) fn frame_with_errors(
        mut self,
        api: &Api,
        version: i16,
        message: &impl Wire,
    ) -> (Vec<Bytes>, Vec<Code>) {
        (self.version, self.is_flexible) = (version, version >= api.flexible_from);
        // The ApiVersions response header never has tagged fields, because a client reads it before it knows the
        // supported versions.
        if api.key != messages::api_versions::Request::API.key {
            self.write_empty_tags();
        }
        message.write(&mut self);
        self.chunks.push(self.current_chunk.freeze());
        let length = self.chunks.iter().map(Bytes::len).sum::<usize>() as u32;
        self.chunks.insert(0, Bytes::copy_from_slice(&length.to_be_bytes()));
        (self.chunks, self.errors)
    }

    /// Writes a length, or null for `None`. A flexible version stores the length plus one as a varint, and any other
    /// version stores the length in `width` bytes.
    fn length(&mut self, length: Option<usize>, width: usize) {
        let length = length.map_or(-1, |length| length as i64);
        if self.is_flexible {
            put_varint(&mut self.current_chunk, (length + 1) as u64)
        } else {
            self.current_chunk.put_int(length, width)
        }
    }

    fn write_empty_tags(&mut self) {
        if self.is_flexible {
            self.current_chunk.put_u8(0);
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
                let bytes = *input.remaining.first_chunk()?;
                input.remaining.advance(size_of::<Self>());
                Some(Self::from_be_bytes(bytes))
            }
            fn write(&self, out: &mut Encoder) {
                out.current_chunk.put_slice(&self.to_be_bytes());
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

/// A value that is prefixed with its length, and may be null.
pub trait LengthPrefixed: Sized {
    /// The size of the length prefix in bytes, in non-flexible versions.
    const WIDTH: usize = 4;
    /// Reads a value of this length.
    fn read_content(input: &mut Decoder, length: usize) -> Option<Self>;
    /// Appends the value with its length.
    fn write_with_length(&self, out: &mut Encoder);
}

impl<T: LengthPrefixed> Wire for T {
    fn read(input: &mut Decoder) -> Option<T> {
        Option::read(input)?
    }
    fn write(&self, out: &mut Encoder) {
        self.write_with_length(out);
    }
}

impl<T: LengthPrefixed> Wire for Option<T> {
    fn read(input: &mut Decoder) -> Option<Option<T>> {
        input.length(T::WIDTH)?.map_or(Some(None), |length| T::read_content(input, length).map(Some))
    }
    fn write(&self, out: &mut Encoder) {
        match self {
            Some(value) => value.write_with_length(out),
            None => out.length(None, T::WIDTH),
        }
    }
}

impl LengthPrefixed for String {
    const WIDTH: usize = 2;
    fn read_content(input: &mut Decoder, length: usize) -> Option<String> {
        // A string is copied, so a long one counts as several elements.
        i16::try_from(length).ok().and(input.count_elements(length / 128))?;
        str::from_utf8(&input.take(length)?).ok().map(String::from)
    }
    fn write_with_length(&self, out: &mut Encoder) {
        // A longer string is truncated, because its length must fit into an `i16`.
        let text = &self[..self.floor_char_boundary(i16::MAX as usize)];
        out.length(Some(text.len()), Self::WIDTH);
        out.current_chunk.put_slice(text.as_bytes());
    }
}

impl LengthPrefixed for Bytes {
    fn read_content(input: &mut Decoder, length: usize) -> Option<Bytes> {
        input.take(length)
    }
    fn write_with_length(&self, out: &mut Encoder) {
        out.length(Some(self.len()), Self::WIDTH);
        if self.len() < ZERO_COPY_BYTES_MIN {
            out.current_chunk.put_slice(self)
        } else {
            out.chunks.extend([out.current_chunk.split().freeze(), self.clone()])
        }
    }
}

impl<T: Wire> LengthPrefixed for Vec<T> {
    fn read_content(input: &mut Decoder, length: usize) -> Option<Vec<T>> {
        input.count_elements(length)?;
        let mut elements = Vec::new();
        for _ in 0..length {
            elements.push(T::read(input)?);
        }
        Some(elements)
    }
    fn write_with_length(&self, out: &mut Encoder) {
        out.length(Some(self.len()), Self::WIDTH);
        self.iter().for_each(|element| element.write(out));
    }
}

/// The part of a message that concerns one topic.
#[derive(Clone, Debug)]
pub struct Topic<P> {
    /// The topic's name.
    pub name: String,
    /// An element for each partition.
    pub partitions: Vec<P>,
}

impl<P> Topic<P> {
    /// Maps each partition's element, for example from a request to its response.
    pub(crate) fn map<A>(&self, f: impl FnMut(&P) -> A) -> Topic<A> {
        Topic { name: self.name.clone(), partitions: self.partitions.iter().map(f).collect() }
    }
}

/// Iterates over the partitions of all topics, each with the name of its topic.
pub(crate) fn flatten<P>(topics: &[Topic<P>]) -> impl Iterator<Item = (&str, &P)> {
    topics.iter().flat_map(|topic| topic.partitions.iter().map(|partition| (&*topic.name, partition)))
}

/// Groups responses by topic in the same way as the request. `responses` must have one item for each
/// [flattened](flatten) partition.
pub(crate) fn regroup<P, A>(topics: &[Topic<P>], responses: impl IntoIterator<Item = A>) -> Vec<Topic<A>> {
    let mut responses = responses.into_iter();
    topics
        .iter()
        .map(|topic| topic.map(|_| responses.next().expect("each partition has a response")))
        .collect()
}

impl<P: Wire> Wire for Topic<P> {
    fn read(input: &mut Decoder) -> Option<Self> {
        let topic = Topic { name: Wire::read(input)?, partitions: Wire::read(input)? };
        input.skip_tags().map(|()| topic)
    }
    fn write(&self, out: &mut Encoder) {
        self.name.write(out);
        self.partitions.write(out);
        out.write_empty_tags();
    }
}
