//! Fuzzes Kafka messages and record batches. The `kafka-protocol` crate, which is generated from Kafka's own
//! definitions, serves as the reference implementation.

use bytes::Bytes;
use kafka_protocol::messages as theirs;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};
use tidelog_kafka::wire::{Api, ApiRequest, Decoder, Encoder, Wire, messages as ours};
use tidelog_protocol::kafka::KafkaBatch;

/// Decodes the input as every request and response type, in every version.
pub(crate) fn message(data: &[u8]) {
    let data = &Bytes::copy_from_slice(data);
    check_api::<ours::produce::Request, theirs::ProduceRequest>(data);
    check_api::<ours::fetch::Request, theirs::FetchRequest>(data);
    check_api::<ours::list_offsets::Request, theirs::ListOffsetsRequest>(data);
    check_api::<ours::metadata::Request, theirs::MetadataRequest>(data);
    check_api::<ours::offset_commit::Request, theirs::OffsetCommitRequest>(data);
    check_api::<ours::offset_fetch::Request, theirs::OffsetFetchRequest>(data);
    check_api::<ours::find_coordinator::Request, theirs::FindCoordinatorRequest>(data);
    check_api::<ours::join_group::Request, theirs::JoinGroupRequest>(data);
    check_api::<ours::heartbeat::Request, theirs::HeartbeatRequest>(data);
    check_api::<ours::leave_group::Request, theirs::LeaveGroupRequest>(data);
    check_api::<ours::sync_group::Request, theirs::SyncGroupRequest>(data);
    check_api::<ours::describe_groups::Request, theirs::DescribeGroupsRequest>(data);
    check_api::<ours::list_groups::Request, theirs::ListGroupsRequest>(data);
    check_api::<ours::api_versions::Request, theirs::ApiVersionsRequest>(data);
    check_api::<ours::create_topics::Request, theirs::CreateTopicsRequest>(data);
    check_api::<ours::delete_topics::Request, theirs::DeleteTopicsRequest>(data);
    check_api::<ours::delete_records::Request, theirs::DeleteRecordsRequest>(data);
    check_api::<ours::init_producer_id::Request, theirs::InitProducerIdRequest>(data);
    check_api::<ours::describe_configs::Request, theirs::DescribeConfigsRequest>(data);
    check_api::<ours::alter_configs::Request, theirs::AlterConfigsRequest>(data);
    check_api::<ours::create_partitions::Request, theirs::CreatePartitionsRequest>(data);
    check_api::<ours::delete_groups::Request, theirs::DeleteGroupsRequest>(data);
    check_api::<ours::incremental_alter_configs::Request, theirs::IncrementalAlterConfigsRequest>(data);
    check_api::<ours::offset_delete::Request, theirs::OffsetDeleteRequest>(data);
    check_api::<ours::sasl_handshake::Request, theirs::SaslHandshakeRequest>(data);
    check_api::<ours::sasl_authenticate::Request, theirs::SaslAuthenticateRequest>(data);
    check_api::<ours::describe_user_scram_credentials::Request, theirs::DescribeUserScramCredentialsRequest>(
        data,
    );
    check_api::<ours::alter_user_scram_credentials::Request, theirs::AlterUserScramCredentialsRequest>(data);
    check_api::<ours::describe_cluster::Request, theirs::DescribeClusterRequest>(data);
    check_api::<ours::describe_log_dirs::Request, theirs::DescribeLogDirsRequest>(data);
    check_api::<ours::elect_leaders::Request, theirs::ElectLeadersRequest>(data);
    check_api::<ours::list_partition_reassignments::Request, theirs::ListPartitionReassignmentsRequest>(data);
    check_api::<ours::describe_client_quotas::Request, theirs::DescribeClientQuotasRequest>(data);
    check_api::<ours::describe_producers::Request, theirs::DescribeProducersRequest>(data);
    check_api::<ours::consumer_group_heartbeat::Request, theirs::ConsumerGroupHeartbeatRequest>(data);
    check_api::<ours::consumer_group_describe::Request, theirs::ConsumerGroupDescribeRequest>(data);
}

/// Compares Tidelog's codec `C` with the reference codec `T`, for the request and the response in every version.
fn check_api<C: ApiRequest, T: Request>(data: &Bytes) {
    assert_eq!(C::API.key, T::KEY);
    // The reference codec is missing the versions that Kafka 4.0 has removed, and the newest ones.
    for version in C::API.versions.filter(|version| (T::VERSIONS.min..=T::VERSIONS.max).contains(version)) {
        assert_eq!(version >= C::API.flexible_from, <T as HeaderVersion>::header_version(version) == 2);
        compare::<C, T>(data, &C::API, version);
        compare::<C::Response, T::Response>(data, &C::API, version);
    }
}

/// If Tidelog decodes `data`, checks that the reference codec decodes Tidelog's encoding of the message, and encodes it
/// to the same bytes.
///
/// The reference codec preallocates memory according to the counts in its input, so it is given only bytes that
/// Tidelog's Kafka gateway has encoded.
fn compare<M: Wire, T: Decodable + Encodable>(data: &Bytes, api: &Api, version: i16) {
    let Some(message) = Decoder::new(data.clone()).body::<M>(api, version) else { return };
    // Skip the frame's 4-byte length prefix and, in flexible versions, one byte for the header's empty tagged fields.
    let has_tags = version >= api.flexible_from && api.key != ours::api_versions::KEY;
    let body = Bytes::from(Encoder::default().frame(api, version, &message).concat())
        .slice(4 + usize::from(has_tags)..);
    let mut reencoded = Vec::new();
    let result =
        T::decode(&mut body.clone(), version).and_then(|decoded| decoded.encode(&mut reencoded, version));
    assert!(
        result.is_ok() && reencoded == body,
        "{} differs in version {version}: {result:?}",
        std::any::type_name::<M>()
    );
}

/// Random mutations rarely produce a message with nested arrays, but small byte values do: one element is encoded as
/// the count 1 in the classic layout, and as 2 in the compact layout of flexible versions.
#[test]
fn codecs_agree_on_messages_of_small_byte_values() {
    use rand_xoshiro::rand_core::{Rng, SeedableRng};
    let mut random = rand_xoshiro::SplitMix64::seed_from_u64(1);
    for byte_values in [[0, 0, 0, 0, 0, 0, 0, 1], [0, 0, 0, 0, 1, 1, 2, 2]].repeat(20_000) {
        message(&[(); 160].map(|()| byte_values[random.next_u32() as usize % 8]));
    }
}

/// Fuzzes a Kafka record batch from byte 21 onwards. An accepted batch must contain as many records as its header says.
pub(crate) fn batch(data: &[u8]) {
    let (Ok(batch), mut count) = (KafkaBatch::parse(Bytes::copy_from_slice(data)), 0) else { return };
    assert!(batch.visit(|_, _| count += 1).is_err() || count == batch.count);
}
