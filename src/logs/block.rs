//! The unit of storage: consecutive lines of one app, compressed.
//!
//! ```text
//!   header (48 bytes) │ zstd(times, sources, spool cursors) │ zstd(texts, each ending in a newline)
//! ```
//!
//! The texts are stored apart so that a search runs its pattern over them in one call, and decodes the rest
//! only for blocks that match.

use prost::Message;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

pub const HEADER_BYTES: usize = 48;
/// A batch is written once it is this large. Larger blocks compress hardly better.
pub const FULL_BYTES: usize = 128 << 10;

const MAGIC: u32 = u32::from_le_bytes(*b"NLB1");
/// Several times the largest section that is written, so that a damaged length cannot exhaust memory.
const SECTION_BYTES_MAX: u32 = 8 << 20;
/// The memory that a line takes besides its text.
const LINE_OVERHEAD: usize = 12;

/// The container that wrote a line, or that served a request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Source {
    /// `PROCESS.SIDECAR` for a sidecar.
    #[prost(string, tag = "1")]
    pub process: String,
    #[prost(uint32, tag = "2")]
    pub slot: u32,
    #[prost(uint64, tag = "3")]
    pub instance: u64,
    #[prost(uint32, tag = "4")]
    pub attempt: u32,
    /// Zero if unknown.
    #[prost(uint64, tag = "5")]
    pub release: u64,
    /// When the release was created. It tells apart apps that had the same name.
    #[prost(uint64, tag = "6")]
    pub created_ms: u64,
    /// Only in the history of requests: the app's number, which a rename keeps.
    #[prost(uint32, tag = "7")]
    pub app_number: u32,
}

impl Source {
    /// `web.1`.
    pub fn label(&self) -> String {
        format!("{}.{}", self.process, self.slot)
    }
}

/// The numbers of the two output streams are those of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    Stdout = 1,
    Stderr = 2,
    Access = 3,
}

impl Channel {
    pub fn as_str(self) -> &'static str {
        match self {
            Channel::Stdout => "stdout",
            Channel::Stderr => "stderr",
            Channel::Access => "access",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub at_nanos: u64,
    /// Rises by one with each line of the app on this node.
    pub sequence: u64,
    pub source: Arc<Source>,
    pub channel: Channel,
    /// The source's next line on this channel continues this one.
    pub is_partial: bool,
    pub text: Vec<u8>,
}

/// How far a container's spool files have been archived. Each block carries the cursors that it advances, so
/// a crash cannot separate the two.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
pub struct Cursor {
    #[prost(uint32, tag = "1")]
    pub file: u32,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The time of the last line.
    #[prost(uint64, tag = "3")]
    pub at_nanos: u64,
    /// This and the next are kept for the lines that remain when the instance is no longer known.
    #[prost(uint64, tag = "4")]
    pub release: u64,
    #[prost(uint64, tag = "5")]
    pub created_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub lines: u32,
    /// The compressed and the original size.
    meta: (u32, u32),
    text: (u32, u32),
    /// The first line's sequence number.
    pub first: u64,
    pub min_nanos: u64,
    pub max_nanos: u64,
}

impl Header {
    pub fn parse(bytes: &[u8]) -> io::Result<Self> {
        let bytes = bytes.get(..HEADER_BYTES).ok_or_else(damaged)?;
        let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|index| bytes[at * 4 + index]));
        let long = |at: usize| u64::from(word(at)) | (u64::from(word(at + 1)) << 32);

        let header = Header {
            lines: word(1),
            meta: (word(2), word(3)),
            text: (word(4), word(5)),
            first: long(6),
            min_nanos: long(8),
            max_nanos: long(10),
        };
        let is_valid = word(0) == MAGIC
            && (1..6).all(|at| word(at) <= SECTION_BYTES_MAX)
            && header.first.checked_add(header.lines.into()).is_some();
        if is_valid { Ok(header) } else { Err(damaged()) }
    }

    /// The sequence number after the last line.
    pub fn end(&self) -> u64 {
        self.first + u64::from(self.lines)
    }

    /// Includes the header.
    pub fn block_bytes(&self) -> usize {
        HEADER_BYTES + self.meta.0 as usize + self.text.0 as usize
    }

    pub fn is_full(&self) -> bool {
        self.text.1 as usize + self.lines as usize * LINE_OVERHEAD >= FULL_BYTES
    }

    pub fn decode_text(&self, block: &[u8]) -> io::Result<Vec<u8>> {
        let section = block.get(HEADER_BYTES + self.meta.0 as usize..).ok_or_else(damaged)?;
        zstd::bulk::decompress(section, self.text.1 as usize)
    }

    pub fn decode_meta(&self, block: &[u8]) -> io::Result<Meta> {
        let section = block.get(HEADER_BYTES..HEADER_BYTES + self.meta.0 as usize).ok_or_else(damaged)?;
        let bytes = zstd::bulk::decompress(section, self.meta.1 as usize)?;
        let mut meta = Meta::decode(&bytes[..]).map_err(|_| damaged())?;

        let mut time = 0u64;
        for value in &mut meta.times {
            time = time.wrapping_add(*value);
            *value = time;
        }

        let is_valid = [meta.times.len(), meta.tags.len()] == [self.lines as usize; 2]
            && meta.tags.iter().all(|tag| ((tag >> 3) as usize) < meta.sources.len());
        if is_valid { Ok(meta) } else { Err(damaged()) }
    }
}

/// Everything about a block's lines except their texts.
#[derive(Clone, PartialEq, Message)]
pub struct Meta {
    #[prost(message, repeated, tag = "1")]
    pub sources: Vec<Source>,
    /// Encoded as differences.
    #[prost(uint64, repeated, tag = "2")]
    pub times: Vec<u64>,
    /// The source's index, one bit for a partial line, and two for the channel.
    #[prost(uint32, repeated, tag = "3")]
    tags: Vec<u32>,
    #[prost(btree_map = "string, message", tag = "4")]
    pub cursors: BTreeMap<String, Cursor>,
}

impl Meta {
    pub fn source_of(&self, line: usize) -> usize {
        (self.tags[line] >> 3) as usize
    }
}

/// The uncompressed form of a block.
#[derive(Default)]
pub struct Batch {
    pub meta: Meta,
    pub text: Vec<u8>,
}

impl Batch {
    pub fn decode(block: &[u8]) -> io::Result<Self> {
        let header = Header::parse(block)?;
        Ok(Self { meta: header.decode_meta(block)?, text: header.decode_text(block)? })
    }

    pub fn len(&self) -> usize {
        self.meta.times.len()
    }

    pub fn is_empty(&self) -> bool {
        self.meta.times.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.text.len() + self.len() * LINE_OVERHEAD >= FULL_BYTES
    }

    /// Returns the index for [`Batch::push`].
    pub fn add_source(&mut self, source: &Source) -> u32 {
        let sources = &mut self.meta.sources;
        let index = sources.iter().position(|known| known == source).unwrap_or_else(|| {
            sources.push(source.clone());
            sources.len() - 1
        });
        index as u32
    }

    /// `text` has no newline.
    pub fn push(&mut self, source: u32, at_nanos: u64, channel: Channel, is_partial: bool, text: &[u8]) {
        self.meta.times.push(at_nanos);
        self.meta.tags.push((source << 3) | (u32::from(is_partial) << 2) | channel as u32);
        self.text.extend_from_slice(text);
        self.text.push(b'\n');
    }

    pub fn truncate(&mut self, lines: usize, text_bytes: usize) {
        self.meta.times.truncate(lines);
        self.meta.tags.truncate(lines);
        self.text.truncate(text_bytes);
    }

    /// Adds the lines of `other`, except the first `skip`.
    pub fn append(&mut self, other: Batch, skip: usize) {
        let sources: Vec<u32> = other.meta.sources.iter().map(|source| self.add_source(source)).collect();
        let tags = other.meta.tags.iter().skip(skip);
        self.meta.tags.extend(tags.map(|tag| (sources[(tag >> 3) as usize] << 3) | (tag & 7)));
        self.meta.times.extend(other.meta.times.iter().skip(skip));

        let start: usize = other.texts().take(skip).map(|text| text.len() + 1).sum();
        self.text.extend_from_slice(&other.text[start..]);
        self.meta.cursors.extend(other.meta.cursors);
    }

    /// The lines whose index `is_wanted` accepts. `first` is the block's first sequence number.
    pub fn lines(&self, first: u64, mut is_wanted: impl FnMut(usize) -> bool) -> Vec<Line> {
        let sources: Vec<Arc<Source>> = self.meta.sources.iter().cloned().map(Arc::new).collect();
        let wanted = self.texts().take(self.len()).enumerate().filter(|(index, _)| is_wanted(*index));

        let line = |(index, text): (usize, &[u8])| Line {
            at_nanos: self.meta.times[index],
            sequence: first + index as u64,
            source: sources[self.meta.source_of(index)].clone(),
            channel: match self.meta.tags[index] & 3 {
                2 => Channel::Stderr,
                3 => Channel::Access,
                _ => Channel::Stdout,
            },
            is_partial: self.meta.tags[index] & 4 != 0,
            text: text.to_vec(),
        };
        wanted.map(line).collect()
    }

    pub fn encode(self, first: u64) -> io::Result<Vec<u8>> {
        let Batch { mut meta, text } = self;
        let (min, max) = (meta.times.iter().min().copied(), meta.times.iter().max().copied());
        let mut previous = 0u64;
        for time in &mut meta.times {
            (*time, previous) = (time.wrapping_sub(previous), *time);
        }

        let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        let plain_meta = meta.encode_to_vec();
        let (packed_meta, packed_text) = (compressor.compress(&plain_meta)?, compressor.compress(&text)?);

        let sizes = [meta.times.len(), packed_meta.len(), plain_meta.len(), packed_text.len(), text.len()];
        let mut block = MAGIC.to_le_bytes().to_vec();
        block.extend(sizes.into_iter().flat_map(|size| (size as u32).to_le_bytes()));
        block.extend([first, min.unwrap_or(0), max.unwrap_or(0)].into_iter().flat_map(u64::to_le_bytes));
        block.extend_from_slice(&packed_meta);
        block.extend_from_slice(&packed_text);
        Ok(block)
    }

    fn texts(&self) -> impl Iterator<Item = &[u8]> {
        split_lines(&self.text)
    }
}

/// The newline-terminated lines of `text`, without their newlines.
pub fn split_lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', text).map(move |end| &text[std::mem::replace(&mut start, end + 1)..end])
}

pub fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a log block is damaged")
}
