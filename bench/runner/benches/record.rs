//! Measures the CPU time needed to checksum, encode and decode a record.
//!
//! `cargo bench -p tidelog-runner --bench record`

#![allow(missing_docs)] // criterion's macros generate an undocumented public function

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use std::hint::black_box;
use tidelog_runner::payload::{PayloadGenerator, Stamp};
use tidelog_types::{PartitionId, RecordHeader, RecordKind};

fn record(c: &mut Criterion) {
    let mut group = c.benchmark_group("record");
    for payload_bytes in [128usize, 1024, 16 << 10] {
        let payload = PayloadGenerator::new(payload_bytes)
            .expect("the payload size is valid")
            .generate(Stamp { writer: 1, sequence: 1 });
        let header = RecordHeader {
            payload_len: payload_bytes as u32,
            payload_crc: crc32c::crc32c(&payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(3))
        };
        let mut encoded = vec![0u8; header.record_bytes()];
        group.throughput(Throughput::Bytes(payload_bytes as u64));
        group.bench_with_input(BenchmarkId::new("checksum", payload_bytes), &payload, |b, payload| {
            b.iter(|| crc32c::crc32c(black_box(payload)));
        });
        group.bench_with_input(BenchmarkId::new("encode", payload_bytes), &payload, |b, payload| {
            b.iter(|| {
                let out = black_box(&mut encoded[..]);
                header.encode(out);
                out[header.header_bytes()..][..payload.len()].copy_from_slice(payload);
            });
        });
        group.bench_with_input(
            BenchmarkId::new("decode and verify", payload_bytes),
            &encoded,
            |b, encoded| {
                b.iter(|| {
                    RecordHeader::decode_record(black_box(encoded))
                        .map(|(header, payload)| (header.index, payload.len()))
                });
            },
        );
    }
    group.finish();
}

/// Measures the benchmark's own payload generator, whose cost is part of every load.
fn payloads(c: &mut Criterion) {
    let mut payloads = PayloadGenerator::new(1024).expect("the payload size is valid");
    let mut sequence = 0;
    c.bench_function("payload of 1 KiB", |b| {
        b.iter(|| {
            sequence += 1;
            payloads.generate(Stamp { writer: 1, sequence })
        });
    });
}

criterion_group!(benches, record, payloads);
criterion_main!(benches);
