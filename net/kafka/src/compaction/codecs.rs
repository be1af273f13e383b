//! The encoders of Kafka's four codecs, with which survivors are compressed again. `tidelog-protocol` has the decoders.

use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use std::io::Write;
use tidelog_protocol::kafka::DECOMPRESSED_BYTES_MAX;
use zstd::zstd_safe::CParameter;

const ZSTD_DEFAULT_WINDOW_BYTES: usize = 2 << 20;

/// See [`tidelog_protocol::carried::Compress`]. The levels are the defaults of Kafka's producer.
pub(super) fn compress(codec: u16, records: &[u8]) -> Option<Vec<u8>> {
    match codec {
        1 => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(records).and_then(|()| encoder.finish()).ok()
        }
        // A bare block, as librdkafka writes it. Every client reads that as well as Java's framing.
        2 => snap::raw::Encoder::new().compress_vec(records).ok(),
        3 => {
            let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(frame, Vec::new());
            encoder.write_all(records).ok().and_then(|()| encoder.finish().ok())
        }
        4 => {
            let mut encoder = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL).ok()?;
            // A producer may have used a window as large as its batch, and found repetitions far apart.
            if records.len() > ZSTD_DEFAULT_WINDOW_BYTES {
                encoder.set_parameter(CParameter::WindowLog(DECOMPRESSED_BYTES_MAX.ilog2())).ok()?;
                encoder.set_parameter(CParameter::EnableLongDistanceMatching(true)).ok()?;
            }
            encoder.compress(records).ok()
        }
        _ => None,
    }
}
