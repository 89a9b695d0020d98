//! Messages that host agents and control-plane members exchange over QUIC.
//!
//! | module | peers | transport |
//! |---|---|---|
//! | [`hello`] | any two nodes | first frame of every session |
//! | [`join`], [`claim`] | joining node and member | a separate ALPN that needs no client certificate |
//! | [`agent`] | agent and member | one long-lived stream per traffic class (send priority) |
//! | [`desired`], [`signed`] | agent and leader | parts of [`agent`] messages |
//! | [`site`] | hosts of a site, and members | frames in traffic class `lease` |
//! | [`site_link`] | agent and leader | parts of [`agent`] messages |
//! | [`member`] | two members | long-lived streams and RPCs |
//! | [`raft`] | two members | frames in traffic class `lease` |
//! | [`call`] | any two nodes | one stream per RPC |
//! | [`authority`] | hosts | the table of what a host may send |
//! | [`telemetry`] | agent and member | frames in traffic class `telemetry` |
//! | [`upgrade`], [`fault`] | leader and any node | parts of [`call`] messages |
//! | [`federation`] | members of peered clusters | parts of [`call`] messages |
//! | [`local`] | CLI and agent | JSON on the agent's admin socket |

pub mod agent;
pub mod authority;
pub mod call;
pub mod claim;
pub mod class;
pub mod desired;
pub mod fault;
pub mod federation;
pub mod hello;
pub mod join;
pub mod join_token;
pub mod journal;
pub mod local;
pub mod member;
pub mod raft;
pub mod signed;
pub mod site;
pub mod site_link;
pub mod telemetry;
pub mod upgrade;
pub mod uplink;

pub use class::TrafficClass;
