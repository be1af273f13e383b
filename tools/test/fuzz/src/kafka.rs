//! Kafka's messages and batches. The crate `kafka-protocol`, which is generated from Kafka's own definitions, is a second opinion.

use bytes::Bytes;
use kafka_protocol::messages as theirs;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};
use tidelog_kafka::wire::{Api, Call, Decoder, Encoder, Wire, messages as ours};
use tidelog_protocol::kafka::KafkaBatch;

/// Decodes the input as each request and each answer, in each version.
pub(crate) fn message(data: &[u8]) {
    let data = &Bytes::copy_from_slice(data);
    call::<ours::produce::Request, theirs::ProduceRequest>(data);
    call::<ours::fetch::Request, theirs::FetchRequest>(data);
    call::<ours::list_offsets::Request, theirs::ListOffsetsRequest>(data);
    call::<ours::metadata::Request, theirs::MetadataRequest>(data);
    call::<ours::offset_commit::Request, theirs::OffsetCommitRequest>(data);
    call::<ours::offset_fetch::Request, theirs::OffsetFetchRequest>(data);
    call::<ours::find_coordinator::Request, theirs::FindCoordinatorRequest>(data);
    call::<ours::join_group::Request, theirs::JoinGroupRequest>(data);
    call::<ours::heartbeat::Request, theirs::HeartbeatRequest>(data);
    call::<ours::leave_group::Request, theirs::LeaveGroupRequest>(data);
    call::<ours::sync_group::Request, theirs::SyncGroupRequest>(data);
    call::<ours::describe_groups::Request, theirs::DescribeGroupsRequest>(data);
    call::<ours::list_groups::Request, theirs::ListGroupsRequest>(data);
    call::<ours::api_versions::Request, theirs::ApiVersionsRequest>(data);
    call::<ours::create_topics::Request, theirs::CreateTopicsRequest>(data);
    call::<ours::delete_topics::Request, theirs::DeleteTopicsRequest>(data);
    call::<ours::delete_records::Request, theirs::DeleteRecordsRequest>(data);
    call::<ours::init_producer_id::Request, theirs::InitProducerIdRequest>(data);
    call::<ours::describe_configs::Request, theirs::DescribeConfigsRequest>(data);
    call::<ours::create_partitions::Request, theirs::CreatePartitionsRequest>(data);
    call::<ours::delete_groups::Request, theirs::DeleteGroupsRequest>(data);
    call::<ours::incremental_alter_configs::Request, theirs::IncrementalAlterConfigsRequest>(data);
    call::<ours::offset_delete::Request, theirs::OffsetDeleteRequest>(data);
    call::<ours::describe_cluster::Request, theirs::DescribeClusterRequest>(data);
}

fn call<C: Call, T: Request>(data: &Bytes) {
    assert_eq!(C::API.key, T::KEY);
    for version in C::API.versions {
        assert_eq!(version >= C::API.flexible_from, <T as HeaderVersion>::header_version(version) == 2);
        compare::<C, T>(data, &C::API, version);
        compare::<C::Response, T::Response>(data, &C::API, version);
    }
}

/// The other codec reserves memory by received counts, so it gets only bytes that the gateway has written.
fn compare<M: Wire, T: Decodable + Encodable>(data: &Bytes, api: &Api, version: i16) {
    let Some(message) = Decoder::new(data.clone()).body::<M>(api, version) else { return };
    let has_tags = version >= api.flexible_from && api.key != ours::api_versions::KEY;
    let body = Bytes::from(Encoder::default().frame(api, version, &message).concat())
        .slice(4 + usize::from(has_tags)..);
    let mut again = Vec::new();
    let done = T::decode(&mut body.clone(), version).and_then(|it| it.encode(&mut again, version));
    assert!(
        done.is_ok() && again == body,
        "{} differs in version {version}: {done:?}",
        std::any::type_name::<M>()
    );
}

/// Mutations rarely make a message with nested arrays. Small numbers do: 1 is the count in the old layout, and 2 in the new one.
#[test]
fn both_codecs_agree_on_messages_of_small_numbers() {
    use rand_xoshiro::rand_core::{RngCore, SeedableRng};
    let mut random = rand_xoshiro::SplitMix64::seed_from_u64(1);
    for numbers in [[0, 0, 0, 0, 0, 0, 0, 1], [0, 0, 0, 0, 1, 1, 2, 2]].repeat(20_000) {
        message(&[(); 160].map(|()| numbers[random.next_u32() as usize % 8]));
    }
}

/// A batch from byte 21 on. One that is accepted has the records that its head counts.
pub(crate) fn batch(data: &[u8]) {
    let (Ok(batch), mut count) = (KafkaBatch::parse(Bytes::copy_from_slice(data)), 0) else { return };
    assert!(batch.visit(|_, _| count += 1).is_err() || count == batch.count);
}
