//! The supported requests and their responses. A field is declared as `name: Type [versions] = default`: it is on the
//! wire only in the versions in brackets, and has the default value in the others.
#![allow(missing_docs, reason = "Kafka's own pages describe the fields")]

use super::{Api, ApiRequest, Code, Decoder, Encoder, Topic, Wire};
use bytes::Bytes;

/// The element type of an array that the gateway always leaves empty.
#[derive(Clone, Debug)]
pub enum Absent {}

impl Wire for Absent {
    fn read(_: &mut Decoder) -> Option<Absent> {
        None
    }
    fn write(&self, _: &mut Encoder) {}
}

/// Expands to the given value, or to `Default::default()` if there is none.
macro_rules! or_default {
    () => {
        Default::default()
    };
    ($value:expr) => {
        $value
    };
}

/// Generates a module for each API, with its message structs and their encodings. An API is declared as `name = API
/// key, versions <supported>, flexible from <first version with compact lengths and tagged fields>`.
macro_rules! messages {
    ($($api:ident = $key:literal, versions $versions:expr, flexible from $flexible:literal {
        $($name:ident { $($field:ident: $type:ty $([$field_versions:pat])? $(= $default:expr)?,)* })*
    })*) => {
        pub const APIS: &[Api] = &[$($api::Request::API),*];

        $(pub mod $api {
            use super::*;

            pub const KEY: i16 = $key;

            impl ApiRequest for Request {
                const API: Api =
                    Api { name: stringify!($api), key: KEY, versions: $versions, flexible_from: $flexible };
                type Response = Response;
            }

            $(
                #[derive(Clone, Debug)]
                pub struct $name {
                    $(pub $field: $type,)*
                }

                impl Default for $name {
                    fn default() -> $name {
                        $name { $($field: or_default!($($default)?),)* }
                    }
                }

                impl Wire for $name {
                    #[inline]
                    fn read(input: &mut Decoder) -> Option<$name> {
                        let mut message = $name::default();
                        $(if true $(&& matches!(input.version, $field_versions))? {
                            message.$field = Wire::read(input)?;
                        })*
                        input.skip_tags().map(|()| message)
                    }

                    #[inline]
                    fn write(&self, out: &mut Encoder) {
                        $(if true $(&& matches!(out.version, $field_versions))? {
                            self.$field.write(out);
                        })*
                        out.write_empty_tags();
                    }
                }
            )*
        })*
    };
}

messages! {
    produce = 0, versions 3..=9, flexible from 9 {
        Request {
            transactional_id: Option<String>,
            acks: i16,
            timeout_ms: i32,
            topics: Vec<Topic<Partition>>,
        }
        Partition {
            index: i32,
            records: Option<Bytes>,
        }
        Response {
            topics: Vec<Topic<PartitionResponse>>,
            throttle_ms: i32,
        }
        PartitionResponse {
            index: i32,
            code: Code,
            base_offset: i64 = -1,
            append_time_ms: i64 = -1,
            start_offset: i64 [5..] = -1,
            record_errors: Vec<RecordError> [8..],
            message: Option<String> [8..],
        }
        RecordError {
            batch_index: i32,
            message: Option<String>,
        }
    }

    fetch = 1, versions 4..=12, flexible from 12 {
        Request {
            replica: i32 = -1,
            max_wait_ms: i32,
            min_bytes: i32,
            max_bytes: i32,
            isolation: i8,
            session: i32 [7..],
            session_epoch: i32 [7..] = -1,
            topics: Vec<Topic<Partition>>,
            forgotten_topics: Vec<Topic<i32>> [7..],
            rack: String [11..],
        }
        Partition {
            index: i32,
            leader_epoch: i32 [9..] = -1,
            offset: i64,
            last_fetched_epoch: i32 [12..] = -1,
            start_offset: i64 [5..] = -1,
            max_bytes: i32,
        }
        Response {
            throttle_ms: i32,
            code: Code [7..],
            session: i32 [7..],
            topics: Vec<Topic<PartitionData>>,
        }
        PartitionData {
            index: i32,
            code: Code,
            high_watermark: i64 = -1,
            last_stable_offset: i64 = -1,
            start_offset: i64 [5..] = -1,
            aborted_transactions: Vec<Absent>,
            preferred_replica: i32 [11..] = -1,
            records: Bytes,
        }
    }

    list_offsets = 2, versions 0..=11, flexible from 6 {
        Request {
            replica: i32 = -1,
            isolation: i8 [2..],
            topics: Vec<Topic<Partition>>,
            timeout_ms: i32 [10..],
        }
        Partition {
            index: i32,
            leader_epoch: i32 [4..] = -1,
            timestamp: i64,
            max_offsets: i32 [0] = 1,
        }
        Response {
            throttle_ms: i32 [2..],
            topics: Vec<Topic<PartitionOffset>>,
        }
        PartitionOffset {
            index: i32,
            code: Code,
            offsets: Vec<i64> [0],
            timestamp: i64 [1..] = -1,
            offset: i64 [1..] = -1,
            leader_epoch: i32 [4..] = -1,
        }
    }

    metadata = 3, versions 0..=12, flexible from 9 {
        Request {
            topics: Option<Vec<TopicRequest>>,
            allow_auto_topic_creation: bool [4..] = true,
            include_cluster_authorized_operations: bool [8..=10],
            include_topic_authorized_operations: bool [8..],
        }
        TopicRequest {
            id: u128 [10..],
            name: Option<String>,
        }
        Response {
            throttle_ms: i32 [3..],
            brokers: Vec<Broker>,
            cluster: Option<String> [2..],
            controller: i32 [1..],
            topics: Vec<TopicMetadata>,
            authorized_operations: i32 [8..=10] = i32::MIN,
        }
        Broker {
            id: i32,
            host: String,
            port: i32,
            rack: Option<String> [1..],
        }
        TopicMetadata {
            code: Code,
            name: Option<String>,
            id: u128 [10..],
            is_internal: bool [1..],
            partitions: Vec<Partition>,
            authorized_operations: i32 [8..] = i32::MIN,
        }
        Partition {
            code: Code,
            index: i32,
            leader: i32,
            leader_epoch: i32 [7..] = -1,
            replicas: Vec<i32>,
            in_sync: Vec<i32>,
            offline: Vec<i32> [5..],
        }
    }

    offset_commit = 8, versions 2..=9, flexible from 8 {
        Request {
            group: String,
            generation: i32 = -1,
            member: String,
            instance: Option<String> [7..],
            retention_ms: i64 [0..=4] = -1,
            topics: Vec<Topic<Partition>>,
        }
        Partition {
            index: i32,
            offset: i64,
            leader_epoch: i32 [6..] = -1,
            metadata: Option<String>,
        }
        Response {
            throttle_ms: i32 [3..],
            topics: Vec<Topic<CommitResult>>,
        }
        CommitResult {
            index: i32,
            code: Code,
        }
    }

    offset_fetch = 9, versions 1..=7, flexible from 6 {
        Request {
            group: String,
            topics: Option<Vec<Topic<i32>>>,
            require_stable: bool [7..],
        }
        Response {
            throttle_ms: i32 [3..],
            topics: Vec<Topic<CommittedOffset>>,
            code: Code [2..],
        }
        CommittedOffset {
            index: i32,
            offset: i64 = -1,
            leader_epoch: i32 [5..] = -1,
            metadata: String,
            code: Code,
        }
    }

    find_coordinator = 10, versions 0..=4, flexible from 3 {
        Request {
            key: String [0..=3],
            key_type: i8 [1..],
            keys: Vec<String> [4..],
        }
        Response {
            throttle_ms: i32 [1..],
            code: Code [0..=3],
            message: Option<String> [1..=3],
            node: i32 [0..=3] = -1,
            host: String [0..=3],
            port: i32 [0..=3] = -1,
            coordinators: Vec<Coordinator> [4..],
        }
        Coordinator {
            key: String,
            node: i32 = -1,
            host: String,
            port: i32 = -1,
            code: Code,
            message: Option<String>,
        }
    }

    join_group = 11, versions 0..=9, flexible from 6 {
        Request {
            group: String,
            session_timeout_ms: i32,
            rebalance_timeout_ms: i32 [1..] = -1,
            member: String,
            instance: Option<String> [5..],
            protocol_type: String,
            protocols: Vec<Protocol>,
            reason: Option<String> [8..],
        }
        Protocol {
            name: String,
            metadata: Bytes,
        }
        Response {
            throttle_ms: i32 [2..],
            code: Code,
            generation: i32 = -1,
            protocol_type: Option<String> [7..],
            protocol: String,
            leader: String,
            skip_assignment: bool [9..],
            member: String,
            members: Vec<Member>,
        }
        Member {
            id: String,
            instance: Option<String> [5..],
            metadata: Bytes,
        }
    }

    heartbeat = 12, versions 0..=4, flexible from 4 {
        Request {
            group: String,
            generation: i32,
            member: String,
            instance: Option<String> [3..],
        }
        Response {
            throttle_ms: i32 [1..],
            code: Code,
        }
    }

    leave_group = 13, versions 0..=4, flexible from 4 {
        Request {
            group: String,
            member: String [0..=2],
            members: Vec<Member> [3..],
        }
        Member {
            id: String,
            instance: Option<String>,
        }
        Response {
            throttle_ms: i32 [1..],
            code: Code,
            members: Vec<MemberResponse> [3..],
        }
        MemberResponse {
            id: String,
            instance: Option<String>,
            code: Code,
        }
    }

    sync_group = 14, versions 0..=5, flexible from 4 {
        Request {
            group: String,
            generation: i32,
            member: String,
            instance: Option<String> [3..],
            protocol_type: Option<String> [5..],
            protocol: Option<String> [5..],
            assignments: Vec<Assignment>,
        }
        Assignment {
            member: String,
            assignment: Bytes,
        }
        Response {
            throttle_ms: i32 [1..],
            code: Code,
            protocol_type: Option<String> [5..],
            protocol: Option<String> [5..],
            assignment: Bytes,
        }
    }

    describe_groups = 15, versions 0..=5, flexible from 5 {
        Request {
            groups: Vec<String>,
            include_authorized_operations: bool [3..],
        }
        Response {
            throttle_ms: i32 [1..],
            groups: Vec<DescribedGroup>,
        }
        DescribedGroup {
            code: Code,
            group: String,
            state: String,
            protocol_type: String,
            protocol: String,
            members: Vec<Member>,
            authorized_operations: i32 [3..] = i32::MIN,
        }
        Member {
            id: String,
            instance: Option<String> [4..],
            client_id: String,
            host: String,
            metadata: Bytes,
            assignment: Bytes,
        }
    }

    list_groups = 16, versions 0..=5, flexible from 3 {
        Request {
            states: Vec<String> [4..],
            types: Vec<String> [5..],
        }
        Response {
            throttle_ms: i32 [1..],
            code: Code,
            groups: Vec<ListedGroup>,
        }
        ListedGroup {
            group: String,
            protocol_type: String,
            state: String [4..],
            group_type: String [5..],
        }
    }

    sasl_handshake = 17, versions 0..=1, flexible from 2 {
        Request {
            mechanism: String,
        }
        Response {
            code: Code,
            mechanisms: Vec<String>,
        }
    }

    api_versions = 18, versions 0..=3, flexible from 3 {
        Request {
            software: String [3..],
            software_version: String [3..],
        }
        Response {
            code: Code,
            apis: Vec<Versions>,
            throttle_ms: i32 [1..],
        }
        Versions {
            key: i16,
            min: i16,
            max: i16,
        }
    }

    create_topics = 19, versions 0..=7, flexible from 5 {
        Request {
            topics: Vec<CreatableTopic>,
            timeout_ms: i32,
            validate_only: bool [1..],
        }
        CreatableTopic {
            name: String,
            partitions: i32 = -1,
            replicas: i16 = -1,
            assignments: Vec<Assignment>,
            configs: Vec<Setting>,
        }
        Assignment {
            index: i32,
            brokers: Vec<i32>,
        }
        Setting {
            name: String,
            value: Option<String>,
        }
        Response {
            throttle_ms: i32 [2..],
            topics: Vec<TopicResult>,
        }
        TopicResult {
            name: String,
            id: u128 [7..],
            code: Code,
            message: Option<String> [1..],
            partitions: i32 [5..] = -1,
            replicas: i16 [5..] = -1,
            configs: Vec<Config> [5..],
        }
        Config {
            name: String,
            value: Option<String>,
            is_read_only: bool,
            source: i8,
            is_sensitive: bool,
        }
    }

    delete_topics = 20, versions 0..=6, flexible from 4 {
        Request {
            topics: Vec<DeletableTopic> [6..],
            names: Vec<String> [0..=5],
            timeout_ms: i32,
        }
        DeletableTopic {
            name: Option<String>,
            id: u128,
        }
        Response {
            throttle_ms: i32 [1..],
            topics: Vec<DeletableTopicResult>,
        }
        DeletableTopicResult {
            name: Option<String>,
            id: u128 [6..],
            code: Code,
            message: Option<String> [5..],
        }
    }

    delete_records = 21, versions 0..=2, flexible from 2 {
        Request {
            topics: Vec<Topic<Partition>>,
            timeout_ms: i32,
        }
        Partition {
            index: i32,
            offset: i64,
        }
        Response {
            throttle_ms: i32,
            topics: Vec<Topic<PartitionResult>>,
        }
        PartitionResult {
            index: i32,
            start_offset: i64,
            code: Code,
        }
    }

    init_producer_id = 22, versions 0..=4, flexible from 2 {
        Request {
            transactional_id: Option<String>,
            timeout_ms: i32,
            producer: i64 [3..] = -1,
            epoch: i16 [3..] = -1,
        }
        Response {
            throttle_ms: i32,
            code: Code,
            producer: i64 = -1,
            epoch: i16 = -1,
        }
    }

    describe_configs = 32, versions 0..=4, flexible from 4 {
        Request {
            resources: Vec<Resource>,
            with_synonyms: bool [1..],
            with_documentation: bool [3..],
        }
        Resource {
            kind: i8,
            name: String,
            keys: Option<Vec<String>>,
        }
        Response {
            throttle_ms: i32,
            resources: Vec<ResourceResult>,
        }
        ResourceResult {
            code: Code,
            message: Option<String>,
            kind: i8,
            name: String,
            configs: Vec<Config>,
        }
        Config {
            name: String,
            value: Option<String>,
            is_read_only: bool,
            is_default: bool [0],
            source: i8 [1..],
            is_sensitive: bool,
            synonyms: Vec<Synonym> [1..],
            value_type: i8 [3..],
            documentation: Option<String> [3..],
        }
        Synonym {
            name: String,
            value: Option<String>,
            source: i8,
        }
    }

    alter_configs = 33, versions 0..=2, flexible from 2 {
        Request {
            resources: Vec<Resource>,
            validate_only: bool,
        }
        Resource {
            kind: i8,
            name: String,
            configs: Vec<create_topics::Setting>,
        }
        Response {
            throttle_ms: i32,
            resources: Vec<incremental_alter_configs::ResourceResponse>,
        }
    }

    describe_log_dirs = 35, versions 0..=4, flexible from 2 {
        Request {
            topics: Option<Vec<Topic<i32>>>,
        }
        Response {
            throttle_ms: i32,
            code: Code [3..],
            dirs: Vec<LogDir>,
        }
        LogDir {
            code: Code,
            path: String,
            topics: Vec<Topic<Partition>>,
            total_bytes: i64 [4..] = -1,
            usable_bytes: i64 [4..] = -1,
        }
        Partition {
            index: i32,
            bytes: i64,
            offset_lag: i64,
            is_future: bool,
        }
    }

    sasl_authenticate = 36, versions 0..=2, flexible from 2 {
        Request {
            token: Bytes,
        }
        Response {
            code: Code,
            message: Option<String>,
            token: Bytes,
            session_lifetime_ms: i64 [1..],
        }
    }

    create_partitions = 37, versions 0..=3, flexible from 2 {
        Request {
            topics: Vec<CreatePartitionsTopic>,
            timeout_ms: i32,
            validate_only: bool,
        }
        CreatePartitionsTopic {
            name: String,
            count: i32,
            assignments: Option<Vec<Assignment>>,
        }
        Assignment {
            brokers: Vec<i32>,
        }
        Response {
            throttle_ms: i32,
            topics: Vec<CreatePartitionsResult>,
        }
        CreatePartitionsResult {
            name: String,
            code: Code,
            message: Option<String>,
        }
    }

    delete_groups = 42, versions 0..=2, flexible from 2 {
        Request {
            groups: Vec<String>,
        }
        Response {
            throttle_ms: i32,
            groups: Vec<GroupResult>,
        }
        GroupResult {
            group: String,
            code: Code,
        }
    }

    elect_leaders = 43, versions 0..=2, flexible from 2 {
        Request {
            election_type: i8 [1..],
            topics: Option<Vec<Topic<i32>>>,
            timeout_ms: i32,
        }
        Response {
            throttle_ms: i32,
            code: Code [1..],
            topics: Vec<Topic<PartitionResult>>,
        }
        PartitionResult {
            index: i32,
            code: Code,
            message: Option<String>,
        }
    }

    incremental_alter_configs = 44, versions 0..=1, flexible from 1 {
        Request {
            resources: Vec<Resource>,
            validate_only: bool,
        }
        Resource {
            kind: i8,
            name: String,
            changes: Vec<Change>,
        }
        Change {
            name: String,
            operation: i8,
            value: Option<String>,
        }
        Response {
            throttle_ms: i32,
            resources: Vec<ResourceResponse>,
        }
        ResourceResponse {
            code: Code,
            message: Option<String>,
            kind: i8,
            name: String,
        }
    }

    list_partition_reassignments = 46, versions 0..=0, flexible from 0 {
        Request {
            timeout_ms: i32,
            topics: Option<Vec<Topic<i32>>>,
        }
        Response {
            throttle_ms: i32,
            code: Code,
            message: Option<String>,
            topics: Vec<Absent>,
        }
    }

    offset_delete = 47, versions 0..=0, flexible from 1 {
        Request {
            group: String,
            topics: Vec<Topic<i32>>,
        }
        Response {
            code: Code,
            throttle_ms: i32,
            topics: Vec<Topic<offset_commit::CommitResult>>,
        }
    }

    describe_client_quotas = 48, versions 0..=1, flexible from 1 {
        Request {
            components: Vec<Component>,
            is_strict: bool,
        }
        Component {
            entity_type: String,
            match_type: i8,
            name: Option<String>,
        }
        Response {
            throttle_ms: i32,
            code: Code,
            message: Option<String>,
            entries: Vec<Absent>,
        }
    }

    describe_user_scram_credentials = 50, versions 0..=0, flexible from 0 {
        Request {
            users: Option<Vec<UserName>>,
        }
        UserName {
            name: String,
        }
        Response {
            throttle_ms: i32,
            code: Code,
            message: Option<String>,
            users: Vec<UserResult>,
        }
        UserResult {
            name: String,
            code: Code,
            message: Option<String>,
            credentials: Vec<Credential>,
        }
        Credential {
            mechanism: i8,
            iterations: i32,
        }
    }

    alter_user_scram_credentials = 51, versions 0..=0, flexible from 0 {
        Request {
            deletions: Vec<Deletion>,
            upsertions: Vec<Upsertion>,
        }
        Deletion {
            name: String,
            mechanism: i8,
        }
        Upsertion {
            name: String,
            mechanism: i8,
            iterations: i32,
            salt: Bytes,
            salted_password: Bytes,
        }
        Response {
            throttle_ms: i32,
            users: Vec<UserResult>,
        }
        UserResult {
            name: String,
            code: Code,
            message: Option<String>,
        }
    }

    describe_cluster = 60, versions 0..=2, flexible from 0 {
        Request {
            include_authorized_operations: bool,
            endpoint_type: i8 [1..] = 1,
            include_fenced_brokers: bool [2..],
        }
        Response {
            throttle_ms: i32,
            code: Code,
            message: Option<String>,
            endpoint_type: i8 [1..] = 1,
            cluster: String,
            controller: i32,
            brokers: Vec<Broker>,
            authorized_operations: i32 = i32::MIN,
        }
        Broker {
            id: i32,
            host: String,
            port: i32,
            rack: Option<String>,
            is_fenced: bool [2..],
        }
    }

    describe_producers = 61, versions 0..=0, flexible from 0 {
        Request {
            topics: Vec<Topic<i32>>,
        }
        Response {
            throttle_ms: i32,
            topics: Vec<Topic<PartitionResult>>,
        }
        PartitionResult {
            index: i32,
            code: Code,
            message: Option<String>,
            producers: Vec<Producer>,
        }
        Producer {
            id: i64,
            epoch: i32,
            last_sequence: i32,
            last_timestamp_ms: i64,
            coordinator_epoch: i32 = -1,
            transaction_start_offset: i64 = -1,
        }
    }

    consumer_group_heartbeat = 68, versions 0..=1, flexible from 0 {
        Request {
            group: String,
            member: String,
            epoch: i32,
            instance: Option<String>,
            rack: Option<String>,
            rebalance_timeout_ms: i32 = -1,
            topics: Option<Vec<String>>,
            pattern: Option<String> [1..],
            assignor: Option<String>,
            owned: Option<Vec<TopicPartitions>>,
        }
        TopicPartitions {
            id: u128,
            partitions: Vec<i32>,
        }
        Response {
            throttle_ms: i32,
            code: Code,
            message: Option<String>,
            member: Option<String>,
            epoch: i32,
            interval_ms: i32,
            assignment: Option<Assignment>,
        }
        Assignment {
            topics: Vec<TopicPartitions>,
        }
    }

    consumer_group_describe = 69, versions 0..=1, flexible from 0 {
        Request {
            groups: Vec<String>,
            include_authorized_operations: bool,
        }
        Response {
            throttle_ms: i32,
            groups: Vec<DescribedGroup>,
        }
        DescribedGroup {
            code: Code,
            message: Option<String>,
            group: String,
            state: String,
            epoch: i32,
            assignment_epoch: i32,
            assignor: String,
            members: Vec<Member>,
            authorized_operations: i32 = i32::MIN,
        }
        Member {
            id: String,
            instance: Option<String>,
            rack: Option<String>,
            epoch: i32,
            client_id: String,
            host: String,
            topics: Vec<String>,
            pattern: Option<String>,
            assignment: Assignment,
            target: Assignment,
            // 1 stands for the consumer group protocol, and 0 for the classic one.
            member_type: i8 [1..] = 1,
        }
        Assignment {
            topics: Vec<TopicPartitions>,
        }
        TopicPartitions {
            id: u128,
            name: String,
            partitions: Vec<i32>,
        }
    }
}

/// A nullable struct begins with a byte that is negative for null.
impl Wire for Option<consumer_group_heartbeat::Assignment> {
    fn read(input: &mut Decoder) -> Option<Self> {
        if i8::read(input)? < 0 { Some(None) } else { Wire::read(input).map(Some) }
    }
    fn write(&self, out: &mut Encoder) {
        if self.is_some() { 1i8 } else { -1 }.write(out);
        self.iter().for_each(|assignment| assignment.write(out));
    }
}
