//! The messages of `log.proto`. A test checks them against that file.

use prost::Message;

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Record {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) value: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
    /// The book's raft term and record type. This log has neither.
    #[prost(uint64, tag = "3")]
    pub(super) term: u64,
    #[prost(uint32, tag = "4")]
    pub(super) r#type: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ProduceRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) record: Option<Record>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct ProduceResponse {
    #[prost(uint64, tag = "1")]
    pub(super) offset: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct ConsumeRequest {
    #[prost(uint64, tag = "1")]
    pub(super) offset: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ConsumeResponse {
    #[prost(message, optional, tag = "2")]
    pub(super) record: Option<Record>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct GetServersRequest {}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct GetServersResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) servers: Vec<ListedServer>,
}

/// Called `Server` in `log.proto`.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ListedServer {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) rpc_addr: String,
    #[prost(bool, tag = "3")]
    pub(super) is_leader: bool,
}
